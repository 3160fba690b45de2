package sim

import (
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/pg"
)

// step is one operation of the program that all ranks run. Ranks outside its group skip it.
type step struct {
	op      history.Op
	group   int   // the group's index in World.kinds; for Sub, the parent's
	child   int   // for Sub, the new group's index
	slots   []int // for Sub, the new group's slots
	opts    pg.Options
	root    int // the root's rank
	n       int // the size, in words of 8 bytes
	dt      dtype.DType
	reduce  dtype.ReduceOp
	async   bool
	inPlace bool
	cut     int  // the buffers are split into pieces of this many words, unless it is 0
	opens   bool // for Step: create the Buffer instead of running a step
	layer   int  // for Step
}

// program is one process's position and state in the program.
type program struct {
	at      int
	groups  map[int]*pg.Group
	experts *ep.Buffer
	works   []issued
	tail    int
	passes  int // see runPass
	leaving bool
	quiet   bool
	raised  bool // an operation has returned RankLost, and the program has not handled that yet
}

// issued is an asynchronous operation that the program has not yet waited for.
type issued struct {
	w    *pg.Work
	st   *step
	call uint64
	out  []byte
	in   []byte
	g    *pg.Group
}

// call returns the number of the current call, which rises and is the same on all ranks. After the last step, the program repeats a tail of
// a few calls until all faults are over.
func (p *proc) call() uint64 { return uint64(p.prog.at+1)<<20 + uint64(p.prog.tail) }

func (p *proc) note(e history.Event) {
	e.Time = int64(p.w.now)
	if p.w.trace != nil {
		p.w.tracef("%v: %s", p, strings.TrimSpace(string(e.AppendJSON(nil))))
	}
	p.events = append(p.events, e)
}

// recordViews adds the views that the world has reported to the history.
func (p *proc) recordViews() {
	if !p.member {
		return // the process has not joined yet
	}
	for {
		select {
		case e := <-p.seat.World.Events():
			if e.Over {
				continue
			}
			p.note(history.Event{Kind: history.View, Epoch: e.Epoch, Set: e.Active})
			if len(e.Lost) > 0 {
				p.note(history.Event{Kind: history.Lost, Epoch: e.Epoch, Set: slots.Of(e.Lost...), Why: e.Why})
			}
			p.w.viewed(p, &e)
		default:
			return
		}
	}
}

// live is the caller's thread. It founds or joins the world, and runs the program.
func (p *proc) live(found bool) {
	ctx := context.Background()
	w := p.w
	p.prog.groups = map[int]*pg.Group{}
	if found {
		if err := p.seat.Found(ctx, w.first); err != nil {
			w.violate("P8", "%v cannot found: %v", p, err)
			return
		}
		p.joined(1, 0)
	} else if !p.join(ctx) {
		return
	} else if p.errs() {
		p.makeMistake(ctx)
		return
	}
	if !p.openLanes(ctx, found) {
		return
	}
	for ; p.prog.at < len(w.steps); p.prog.at++ {
		st := &w.steps[p.prog.at]
		if !p.runStep(ctx, st) {
			return
		}
		if !st.async {
			p.handleLoss(ctx, st, p.call())
		}
	}
	for !p.prog.quiet {
		p.prog.tail++
		if !p.runStep(ctx, &step{op: history.Boundary}) || !p.runPass(ctx) {
			return
		}
		if !p.queuePasses(ctx) || !p.quiet(ctx) {
			return
		}
	}
	p.gpu.drain()
	p.clash(ctx)
	p.over = true
	if p.leaves() {
		w.recordFault(p, history.Leave, 0, true)
		p.ends(p.seat.World.Leave(ctx))
	}
}

// joined records that the process has become a member.
func (p *proc) joined(epoch uint64, boundary uint64) {
	p.member = true
	if r := p.seat.World.Rank(); r != p.slot {
		p.w.violate("P9", "%v came in as rank %d", p, r)
	}
	p.slot, p.inc = p.seat.World.Rank(), p.seat.World.Incarnation()
	p.note(history.Event{Kind: history.Joined, Epoch: epoch, N: uint32(boundary), Inc: p.inc})
	if boundary > 0 && epoch < uint64(len(p.w.since)) && p.w.now-p.w.since[epoch] > heartbeatLimit/2 {
		// The process was admitted long ago, but had to wait for a member that died before it described a common group. The others may
		// evict it for that delay.
		p.w.injected = append(p.w.injected, history.Fault{Time: int64(p.w.since[epoch]), What: history.Slow, Proc: p.pid, MayEvict: true})
	}
	if set, e := p.seat.World.Active(); e == epoch {
		p.note(history.Event{Kind: history.View, Epoch: epoch, Set: set})
	}
	p.w.founded(p, epoch)
	p.w.recordMinorities() // with the new rank, others may have a quorum again
	p.addGroup(0, p.seat.World.Group)
}

// addGroup stores a group under its index in the program.
func (p *proc) addGroup(i int, g *pg.Group) {
	p.prog.groups[i] = g
	all := slots.Of(g.Slots()...)
	if i == 0 {
		for s := range p.w.capacity {
			all.Add(s)
		}
	}
	p.note(history.Event{Kind: history.Made, Group: g.ID(), Set: all})
	p.w.groupIs(i, g)
}

// join asks random members for admission, until one grants it.
func (p *proc) join(ctx context.Context) bool {
	w := p.w
	for try := 0; ; try++ {
		q := w.anyMember(p)
		if q == nil {
			w.sleep(p.caller, w.between(5e6, 20e6))
			continue
		}
		if p.peers[q.pid] == nil {
			w.sleep(p.caller, w.between(100e3, 2e6))
			if !w.open(p, q) || p.peers[q.pid] != nil {
				continue
			}
			w.meet(p, q)
		}
		me := p.memberOf()
		w.tracef("%v asks %v to be let in", p, q)
		err := p.seat.Join(ctx, p.peers[q.pid], me)
		if err == nil {
			break
		}
		w.tracef("%v is not let in: %v", p, err)
		if strings.HasPrefix(err.Error(), "refused: ") { // exit, so that the launcher starts the process again
			p.note(history.Event{Kind: history.Ended, Outcome: history.Evicted, Why: err.Error()})
			w.exit(p, history.Evicted)
		}
		if p.seat.World.Incarnation() > 0 {
			p.ends(err)
			return false
		}
		w.sleep(p.caller, w.between(1e6, time.Duration(min(try+2, 20))*5e6)) // as pg.Join does
	}
	j := p.seat.World.Joined()
	if len(j.Attach) != 8 {
		w.violate("P8", "%v was given %d bytes that nobody attached", p, len(j.Attach))
		return false
	}
	p.joined(j.Epoch, j.Boundary)
	p.prog.at, p.prog.tail = int(binary.LittleEndian.Uint32(j.Attach)), int(binary.LittleEndian.Uint32(j.Attach[4:]))
	for _, g := range p.seat.World.Groups()[1:] {
		if i := slices.Index(w.ids, g.ID()); i > 0 {
			p.addGroup(i, g)
		}
	}
	// The process has joined at a Boundary, and its next step is its own call of that Boundary.
	if p.prog.at == len(w.steps) {
		p.prog.tail--
	}
	return !p.hasExperts() || p.openExperts(ctx)
}

// ends records why the process is no longer a member, and ends it.
func (p *proc) ends(err error) {
	o := outcome(err)
	if err == nil {
		o = history.Left
	}
	why := ""
	if o != history.Left {
		why = err.Error()
	}
	p.recordViews()
	if !p.member { // it had not finished joining, so the others may have evicted it as late
		p.w.injected = append(p.w.injected, history.Fault{Time: int64(p.born), What: history.Slow, Proc: p.pid, MayEvict: true})
	}
	p.note(history.Event{Kind: history.Ended, Outcome: o, Why: why})
	p.w.exit(p, o)
}

func outcome(err error) history.Outcome {
	if err == nil {
		return history.OK
	}
	var lost *pg.RankLost
	var source *collectives.ErrSourceLost
	switch {
	case errors.Is(err, pg.ErrEvicted):
		return history.Evicted
	case errors.Is(err, pg.ErrNoQuorum):
		return history.NoQuorum
	case errors.Is(err, pg.ErrFailed):
		return history.Failed
	case errors.As(err, &lost):
		return history.RankLost
	case errors.As(err, &source):
		return history.SourceLost
	case errors.As(err, new(*ep.ErrMismatch)):
		return history.OutOfStep
	case errors.Is(err, pg.ErrClosed):
		return history.ClosedHere
	}
	return history.Other
}

// runStep runs a step. It returns false if the process is no longer a member.
func (p *proc) runStep(ctx context.Context, st *step) bool {
	w := p.w
	if !st.async && len(p.prog.works) > 0 || len(p.prog.works) > 0 && p.prog.works[0].st.group != st.group {
		if !p.reap(ctx) {
			return false
		}
	}
	w.place(p)
	if !st.async {
		p.maySlip(ctx, st)
	}
	if st.op == history.Boundary {
		return p.boundary(ctx)
	}
	if st.op == history.Step {
		return p.expertStep(ctx, st)
	}
	if !st.async && !p.queuePasses(ctx) {
		return false
	}
	g := p.prog.groups[st.group]
	if g == nil {
		return true
	}
	call := p.call()
	p.note(history.Event{Kind: history.Issue, Op: st.op, Group: g.ID(), Call: call})
	switch {
	case st.op == history.Sub:
		return p.sub(ctx, g, st, call)
	case st.op == history.Close:
		err := g.Close(ctx)
		delete(p.prog.groups, st.group)
		return p.returned(st, g, call, pg.Result{}, 0, err)
	case st.op == history.Pair:
		res, sum, err := p.pair(ctx, g, st, call)
		return p.returned(st, g, call, res, sum, err)
	case st.async:
		in, out, c := p.buffers(st, g, call)
		work, err := g.Start(c)
		if err != nil {
			return p.returned(st, g, call, pg.Result{}, 0, err)
		}
		p.pending++
		if p.second != nil {
			w.wake(p.second, w.between(100, 20e3))
		}
		p.prog.works = append(p.prog.works, issued{work, st, call, out, in, g})
		return true
	}
	in, out, c := p.buffers(st, g, call)
	res, err := g.Do(ctx, c)
	return p.returned(st, g, call, res, consume(in, out), err)
}

// reap waits for all asynchronous operations. It returns false if the process is no longer a member.
func (p *proc) reap(ctx context.Context) bool {
	ws := p.prog.works
	p.prog.works = nil
	for _, x := range ws {
		res, err := x.w.Wait(ctx)
		p.pending--
		if !p.returned(x.st, x.g, x.call, res, consume(x.in, x.out), err) {
			return false
		}
	}
	last := ws[len(ws)-1]
	p.handleLoss(ctx, last.st, last.call)
	return true
}

// returned records the outcome of an operation. It returns false if the process is no longer a member.
func (p *proc) returned(st *step, g *pg.Group, call uint64, res pg.Result, sum uint64, err error) bool {
	if p.pending == 0 {
		p.checkIdle()
	}
	p.recordViews()
	e := history.Event{Kind: history.Return, Op: st.op, Group: g.ID(), Call: call, Outcome: outcome(err), Seq: res.Seq, Epoch: res.Epoch, Set: res.Active, Sum: sum}
	if err != nil {
		explain(&e, err)
	}
	p.note(e)
	p.w.progress(st, call)
	switch e.Outcome {
	case history.RankLost:
		p.prog.raised = true
	case history.Evicted, history.NoQuorum, history.Other:
		p.ends(err)
		return false
	case history.Failed:
		if st.group == 0 {
			p.w.violate("P3", "%v: the world's group is failed: %v", p, err)
			return false
		}
		delete(p.prog.groups, st.group)
		_ = g.Close(context.Background())
	}
	return true
}

// resumeCall is added to the call number of an operation for the Resume that follows it.
const resumeCall = 1 << 19

// handleLoss is the program's handler of RankLost. After half of the steps it calls Resume, at a different time on each rank.
// An error of Resume is left to the next operation.
func (p *proc) handleLoss(ctx context.Context, st *step, call uint64) {
	raised, g := p.prog.raised, p.prog.groups[st.group]
	p.prog.raised = false
	if !raised || g == nil || st.root%2 == 1 {
		return
	}
	p.w.sleep(p.caller, p.w.between(1e3, 10e6))
	e := history.Event{Kind: history.Issue, Op: history.Resume, Group: g.ID(), Call: call + resumeCall}
	p.note(e)
	set, epoch, err := g.Resume(ctx)
	p.recordViews()
	e.Kind, e.Outcome, e.Epoch, e.Set = history.Return, outcome(err), epoch, set
	if err != nil {
		explain(&e, err)
	}
	p.note(e)
}

// explain copies the details of an error into an event.
func explain(e *history.Event, err error) {
	var lost *pg.RankLost
	var source *collectives.ErrSourceLost
	var failed *pg.GroupFailed
	switch {
	case errors.As(err, &lost):
		e.Epoch, e.Set = lost.Epoch, slots.Of(lost.Slots...)
	case errors.As(err, &source):
		e.Epoch = source.Epoch
	case errors.As(err, &failed):
		e.Epoch, e.Why = failed.Epoch, failed.Reason
	default:
		e.Why = err.Error()
	}
}

func (p *proc) boundary(ctx context.Context) bool {
	call := p.call()
	p.note(history.Event{Kind: history.Issue, Op: history.Boundary, Group: p.w.ids[0], Call: call})
	passed, err := p.seat.World.Boundary(ctx, func() []byte {
		b := binary.LittleEndian.AppendUint32(nil, uint32(p.prog.at))
		return binary.LittleEndian.AppendUint32(b, uint32(p.prog.tail))
	})
	p.recordViews()
	e := history.Event{Kind: history.Return, Op: history.Boundary, Group: p.w.ids[0], Call: call, Outcome: outcome(err), N: uint32(passed.Count), Set: slots.Of(passed.Joined...)}
	if err != nil {
		e.Why = err.Error()
	}
	p.note(e)
	if err != nil {
		p.ends(err)
		return false
	}
	return true
}

func (p *proc) sub(ctx context.Context, g *pg.Group, st *step, call uint64) bool {
	n, err := g.Sub(ctx, st.slots, st.opts)
	if !p.returned(st, g, call, pg.Result{}, 0, err) {
		return false
	}
	if err == nil && n != nil {
		p.addGroup(st.child, n)
	}
	return true
}

// quiet agrees with all ranks on whether faults are still to come, so that all end the program at the same call.
func (p *proc) quiet(ctx context.Context) bool {
	w := p.w
	g := p.prog.groups[0]
	x := make([]byte, 8)
	if !w.calm() || !w.enough() || !w.settled() {
		x[0] = 1
		// Sleep less than half of AskTimeout (200 ms), after which a rank that others have held up is late. A rank sleeps twice if a loss
		// fails the call.
		w.sleep(p.caller, w.between(70e6, 95e6))
	}
	p.prog.tail++
	call := p.call()
	st := &step{op: history.AllReduce}
	p.note(history.Event{Kind: history.Issue, Op: st.op, Group: g.ID(), Call: call})
	res, err := g.Do(ctx, &collectives.Call{Kind: collectives.AllReduce, DType: dtype.I64, Reduce: dtype.Max, In: x, Out: x})
	if err == nil {
		p.prog.quiet = x[0] == 0
	}
	return p.returned(st, g, call, res, sum(x), err)
}

// serve is the thread second, which drives asynchronous operations.
func (p *proc) serve() {
	w := p.w
	for {
		if p.pending == 0 {
			p.second.pause() // until an operation is issued
			continue
		}
		if !p.seat.Serve() {
			w.sleep(p.second, w.between(50e3, 1e6))
		} else {
			w.sleep(p.second, w.between(100, 20e3))
		}
	}
}

func (p *proc) pair(ctx context.Context, g *pg.Group, st *step, call uint64) (res pg.Result, s uint64, err error) {
	half := func(k int, before uint64) *pg.Exchange {
		sizes := make([]int, g.Size())
		for r := range sizes {
			sizes[r] = 8 * st.n
		}
		return &pg.Exchange{
			Sizes: sizes,
			Fill:  func(r int, dst []byte) { fill(dst, p.slot, p.inc, call, pairSalt(k, g.Slots()[r])) },
			Take: func(parts [][]byte) error { // is called again if the parts have changed during the first call
				s = before
				for r, b := range parts {
					s += sumAt(b, k<<20+r<<10)
				}
				return nil
			},
		}
	}
	x, err := g.StartPair(ctx, half(0, 0))
	if err != nil {
		return res, 0, err
	}
	if err = x.Dispatched(ctx); err != nil {
		return res, 0, err
	}
	if err = x.StartCombine(ctx, half(1, s)); err != nil {
		return res, 0, err
	}
	res, err = x.Combined(ctx)
	return res, s, err
}

func pairSalt(half, slot int) int { return 1 + half<<16 + slot }
