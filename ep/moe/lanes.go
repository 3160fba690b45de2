package moe

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/ep"
)

// overlap is how many passes run at once.
const overlap = 2

// request is a call of a Step.
type request struct {
	layer int
	in    ep.Batch
	out   *ep.Output

	losses      int  // see suspectAfter
	onlyOneLeft bool // no other batch was left after its last loss
}

// lane is the loop's view of a running Pass. Only the loop uses it, except for reply.
type lane struct {
	request
	waiting bool // the request has no answer yet
	late    bool // the loop has waited for the next request in vain
	next    int  // the layer after that of the last request, or 0
	reply   chan error
}

func (l *lane) answer(err error) {
	l.request, l.waiting = request{}, false
	l.reply <- err
}

// event says that a Pass has made a request, or has ended.
type event struct {
	lane *lane
	request
	ended bool
}

// lanes runs the program's passes, each on a goroutine. They reach the loop only through events.
type lanes struct {
	incoming <-chan Pass // nil once no further Pass is taken
	running  [overlap]*lane
	events   chan event
	timer    *time.Timer
	layers   int
	log      *slog.Logger

	repeatsFor int // see repeatsLayers

	closed chan struct{}
	err    error // set before closed is closed
}

func newLanes(incoming <-chan Pass, layers int, log *slog.Logger) *lanes {
	return &lanes{
		incoming: incoming, events: make(chan event, overlap), timer: time.NewTimer(0),
		layers: layers, log: log, closed: make(chan struct{}),
	}
}

// close fails all present and future steps.
func (ls *lanes) close(cause error) {
	ls.err = cmp.Or(cause, errors.New("moe: Serve has ended"))
	close(ls.closed)
}

// entrance returns the channel of new passes, or nil if there is no room for one.
func (ls *lanes) entrance() <-chan Pass {
	if slices.Contains(ls.running[:], nil) {
		return ls.incoming
	}
	return nil
}

// start takes what was received from the entrance.
func (ls *lanes) start(pass Pass, open bool) {
	if !open {
		ls.incoming = nil
	} else if pass != nil {
		l := &lane{reply: make(chan error, 1)}
		ls.running[slices.Index(ls.running[:], nil)] = l
		go ls.run(l, pass)
	}
}

func (ls *lanes) run(l *lane, pass Pass) {
	var turn sync.Mutex // a Pass may call its Step from several goroutines
	ended := false
	send := func(e event) {
		select {
		case ls.events <- e:
		case <-ls.closed:
		}
	}
	defer func() {
		if p := recover(); p != nil {
			ls.log.Error("a pass has panicked", "panic", p, "stack", string(debug.Stack()))
		}
		turn.Lock()
		defer turn.Unlock()
		ended = true
		send(event{lane: l, ended: true})
	}()
	pass(func(layer int, in ep.Batch, out *ep.Output) error {
		turn.Lock()
		defer turn.Unlock()
		switch {
		case ended:
			return errors.New("moe: a Step was called after its Pass had returned")
		case layer < 0 || layer >= ls.layers:
			return fmt.Errorf("moe: the layer is %d: want 0 to %d", layer, ls.layers-1)
		case out == nil || in.Routing != nil:
			return errors.New("moe: a Step needs an Output, and takes no Batch.Routing")
		case len(in.Weights) == 0 && len(in.X.Data) > 0:
			return errors.New("moe: the batch has no weights: give one for each of Batch.Experts")
		}
		send(event{lane: l, request: request{layer: layer, in: in, out: out}})
		select {
		case err := <-l.reply:
			return err
		case <-ls.closed:
			return ls.err
		}
	})
}

func (ls *lanes) handle(e event) {
	if e.ended {
		ls.running[slices.Index(ls.running[:], e.lane)] = nil
	} else {
		if e.layer == e.lane.next-1 {
			ls.repeatsFor = repeatRounds
		}
		e.lane.request, e.lane.waiting, e.lane.late, e.lane.next = e.request, true, false, e.layer+1
	}
}

// await waits until the Pass in lane i has made its next request, or has ended. It returns the lane if that has a request.
func (ls *lanes) await(i int, patience time.Duration) *lane {
	for len(ls.events) > 0 {
		ls.handle(<-ls.events)
	}
	expected := func() bool { l := ls.running[i]; return l != nil && !l.waiting && !l.late }
	if expected() {
		ls.timer.Reset(patience)
	}
	for expected() {
		select {
		case e := <-ls.events:
			ls.handle(e)
		case <-ls.timer.C:
			ls.running[i].late = true
		}
	}
	if l := ls.running[i]; l != nil && l.waiting {
		return l
	}
	return nil
}

// gather starts the passes that there is room for, and moves the lanes with a request to the front. It returns
// their number, and their first layer.
func (ls *lanes) gather(patience time.Duration) (n, first int) {
	first = ls.layers
	for i := range ls.running {
		if ls.await(i, patience) == nil && ls.running[i] == nil {
			select {
			case pass, open := <-ls.incoming:
				ls.start(pass, open)
			default:
			}
		}
	}
	for i := range ls.running {
		if l := ls.await(i, patience); l != nil {
			ls.running[i], ls.running[n] = ls.running[n], l
			n, first = n+1, min(first, l.layer)
		}
	}
	return n, first
}

// repeatRounds is for how many rounds a rank expects further repeats after a Pass has sent a layer twice in a row.
const repeatRounds = 64

// repeatsLayers is called once in each round, and reports whether the ranks should expect chunks.
func (ls *lanes) repeatsLayers() bool {
	ls.repeatsFor = max(ls.repeatsFor-1, 0)
	return ls.repeatsFor > 0 && ls.layers > 1
}

// nextLayer returns the lowest layer from floor on that one of the first n lanes needs, or the number of layers.
func (ls *lanes) nextLayer(n, floor int, patience time.Duration) int {
	next := ls.layers
	for i := range n {
		if l := ls.await(i, patience); l != nil && l.layer >= floor {
			next = min(next, l.layer)
		}
	}
	return next
}

// suspect returns a lane whose batch must run alone, or nil.
func (ls *lanes) suspect() *lane {
	for _, l := range ls.running {
		if l != nil && l.waiting && l.losses >= suspectAfter {
			return l
		}
	}
	return nil
}

func (ls *lanes) empty() bool { return ls.running == [overlap]*lane{} }

func (ls *lanes) hasRequest() bool {
	return slices.ContainsFunc(ls.running[:], func(l *lane) bool { return l != nil && l.waiting })
}

// refuse fails the requests that are waiting.
func (ls *lanes) refuse(err error) {
	for _, l := range ls.running {
		if l != nil && l.waiting {
			l.answer(err)
		}
	}
}
