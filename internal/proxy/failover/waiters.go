package failover

import (
	"math"
	"time"

	"github.com/serry-project/serry/internal/proxy/liveness"
)

const (
	// ReturnTime is how long the requests that wait for instances to return leave the first of those to its share.
	ReturnTime = 10 * time.Second
	// fewWaiters are so few that any instance may get them all.
	fewWaiters = 8
)

// Count is the instances of one role that could serve a model.
type Count struct{ Ready, Paused, Down int }

// Supply is those of both roles. A plain instance counts as a decoder.
type Supply struct{ Decoders, Prefillers Count }

func (s Supply) paused() bool { return s.Decoders.Paused+s.Prefillers.Paused > 0 }

// Waiter is a request whose step is Wait. M identifies its model.
type Waiter[M comparable] struct {
	Request *Request
	Model   M
	Light   bool // it does not run the model, so no instance can get too many of its kind

	// Alarm sets the time at which the driver removes the waiter and calls Next again, in place of an earlier setting.
	Alarm func(at time.Time)

	due     time.Time // the latest argument of Alarm; zero if there was none
	awaited []*liveness.Instance
	turn    turn
}

func (w *Waiter[M]) wakeBy(at time.Time) {
	if w.due.IsZero() || at.Before(w.due) {
		w.due = at
		w.Alarm(at)
	}
}

// turn holds a request back while the instances of a role return one by one, so that the first does not get them all.
type turn struct {
	lacksDecoder, lacksPrefiller bool
	inPause                      bool    // it waits for paused instances, and not for dead ones
	place                        float64 // from 0 to 1; it goes on when more than this share has returned
}

// next returns when the request goes on, if the supply stays as it is. The result is zero for never.
func (t turn) next(now time.Time, s Supply) time.Time {
	// A request that has its decoder may need no prefiller. If it does, it waits again.
	awaitsPrefiller := t.lacksPrefiller && (s.Prefillers.Ready > 0 || !t.lacksDecoder)
	at := now
	for _, role := range [...]struct {
		Count
		awaited bool
	}{{s.Decoders, t.lacksDecoder}, {s.Prefillers, awaitsPrefiller}} {
		expected := role.Ready + role.Down
		if t.inPause {
			expected = role.Ready + role.Paused
		}
		switch {
		case !role.awaited || t.inPause != s.paused():
		case role.Ready == 0:
			return time.Time{}
		case float64(role.Ready) <= t.place*float64(expected):
			at = now.Add(ReturnTime)
		}
	}
	return at
}

// Waiters wakes each waiting request when its next step may have changed, so that waiting costs nothing.
type Waiters[M comparable] struct {
	supply   func(M) Supply
	all      map[*Waiter[M]]bool
	awaiting map[*liveness.Instance]map[*Waiter[M]]bool
	arrivals int
	placed   map[*liveness.Instance]int // where the requests went that have last waited for a whole role
	cautious time.Time                  // the latest failure after which a waiter needs instances to show that they work
}

// NewWaiters returns an empty set. supply counts the instances of a model.
func NewWaiters[M comparable](supply func(M) Supply) *Waiters[M] {
	ws := &Waiters[M]{supply: supply, all: map[*Waiter[M]]bool{}, placed: map[*liveness.Instance]int{}}
	ws.awaiting = map[*liveness.Instance]map[*Waiter[M]]bool{}
	return ws
}

// Len returns the number of waiters.
func (ws *Waiters[M]) Len() int { return len(ws.all) }

// Add must follow the step Wait, without a change of any instance in between.
func (ws *Waiters[M]) Add(now time.Time, w *Waiter[M]) {
	r, s := w.Request, ws.supply(w.Model)
	w.due, w.turn, w.awaited = time.Time{}, turn{}, r.awaited()
	if !w.Light {
		paired := s.Prefillers != Count{}
		w.turn.lacksDecoder, w.turn.lacksPrefiller = s.Decoders.Ready == 0, paired && s.Prefillers.Ready == 0
		w.turn.inPause = s.paused()
	}
	if w.turn.lacksDecoder || w.turn.lacksPrefiller {
		clear(ws.placed)
		r.fellows = ws.placed
	}
	if len(ws.all) >= fewWaiters { // multiples of the golden ratio are spread evenly, however many there are
		_, w.turn.place = math.Modf(float64(ws.arrivals) * math.Phi)
	}
	ws.all[w] = true
	ws.arrivals++
	for _, in := range w.awaited {
		if ws.awaiting[in] == nil {
			ws.awaiting[in] = map[*Waiter[M]]bool{}
		}
		ws.awaiting[in][w] = true
	}
	if r.Cautious(true) {
		ws.cautious = liveness.Latest(ws.cautious, r.failed)
	}
	if due := r.due(now); !due.IsZero() {
		w.wakeBy(due)
	}
}

// Remove takes a waiter out, if it is in the set.
func (ws *Waiters[M]) Remove(w *Waiter[M]) {
	delete(ws.all, w)
	for _, in := range w.awaited {
		delete(ws.awaiting[in], w)
		if len(ws.awaiting[in]) == 0 {
			delete(ws.awaiting, in)
		}
	}
	w.awaited = nil
}

// Observe must follow each change of an instance. before is its summary at the previous call. offers is true if the
// driver has learned something else that decides which requests the instance can take.
func (ws *Waiters[M]) Observe(now time.Time, in *liveness.Instance, before liveness.Summary, offers bool) {
	after := in.Summary()
	if after.Verdicts != before.Verdicts {
		for w := range ws.awaiting[in] {
			w.wakeBy(now)
		}
	}
	changed := offers || after.Standing != before.Standing
	proven := after.Worked.After(before.Worked) && !before.Worked.After(ws.cautious)
	if !changed && !proven {
		return
	}
	supplies := map[M]Supply{}
	for w := range ws.all {
		if !changed && !w.Request.Cautious(true) {
			continue
		}
		if _, known := supplies[w.Model]; !known {
			supplies[w.Model] = ws.supply(w.Model)
		}
		if at := w.turn.next(now, supplies[w.Model]); !at.IsZero() {
			w.wakeBy(at)
		}
	}
}

// awaited returns the instances whose verdicts the request lacks.
func (r *Request) awaited() (all []*liveness.Instance) {
	for _, s := range r.setbacks {
		if s.incident.Verdict == liveness.Pending {
			all = append(all, s.Instance)
		}
	}
	for _, c := range r.charges {
		if c.Verdict == liveness.Pending {
			all = append(all, c.Instance)
		}
	}
	return all
}

// due returns when the passing of time alone can end a wait. The result is zero for never.
func (r *Request) due(now time.Time) (first time.Time) {
	if r.reopened {
		return now
	}
	consider := func(at time.Time, applies bool) {
		if sooner := first.IsZero() || at.Before(first); applies && sooner && at.After(now) {
			first = at
		}
	}
	consider(r.deadline, !r.excused)
	consider(r.failed.Add(r.Stall), r.Cautious(true))
	consider(r.declined.Add(liveness.FullTime), r.overloaded())
	for _, s := range r.setbacks {
		consider(r.nextRound, !s.retried)
	}
	return first
}
