package failover

import (
	"fmt"
	"slices"
	"time"

	"github.com/serry-project/serry/internal/proxy/liveness"
)

// router models a load balancer, which is the proxy's only instance. It goes on choosing a dead engine for a while, and
// a hung one for ever.
type router struct {
	w         *world
	live      *liveness.Instance
	published liveness.Summary
	notice    time.Duration
	unfit     *engine // it refuses all continuations
	turns     map[*client]int
	misses    map[*client]int // how often it will choose the first engine again
	met       map[*client]int // the attempts that a broken or stalling engine has taken
}

// drawRouted draws a storm behind a router.
func (w *world) drawRouted() {
	w.router = &router{} // the faults depend on it
	w.drawStorm()
	w.addRouter()
	w.router.unfit = choose(w.oneIn(2), w.engines[0], nil)
}

// drawLostHost draws a host that goes silent behind a router, which chooses it again several times for each stream.
func (w *world) drawLostHost() {
	w.addGroups(2+w.random.IntN(3), 1)
	w.addRouter()
	w.restarts, w.router.notice = false, horizon
	for _, e := range w.engines {
		e.beats, e.slots, e.prefill = true, 100, 1
	}
	for range 8 {
		w.addClient(tick, 200)
	}
	w.after(5*time.Second, func() {
		w.engines[0].crash(frozen)
		for _, c := range w.clients {
			w.router.misses[c] = w.random.IntN(5)
		}
	})
	w.after(35*time.Second, func() {
		for _, c := range w.clients {
			w.require(c.tokens > 20, "S3: a stream has paused for 30 s after its host was lost")
		}
	})
}

func (w *world) addRouter() {
	r := &router{w: w, notice: w.draw(0, 20), turns: map[*client]int{}, met: map[*client]int{}, misses: map[*client]int{}}
	r.live = liveness.New(liveness.Limits{Stall: w.limits.Stall, Check: checkLimit})
	r.live.Router, w.router = true, r
	for _, e := range w.engines {
		e.live, e.plugin, e.group.tolerant = r.live, true, false
	}
}

func (r *router) check() {
	c := liveness.Check{Began: r.w.now, Now: r.w.now, Report: liveness.Report{At: r.w.now}}
	for _, e := range r.w.engines {
		c.Progress = liveness.Latest(c.Progress, e.progress)
	}
	r.live.Observe(c)
}

func (r *router) choose(c *client) (e *engine) {
	if left, planned := r.misses[c]; planned {
		r.misses[c]--
		return r.w.engines[choose(left > 0, 0, 1)]
	}
	for range r.w.engines {
		r.turns[c]++
		e = r.w.engines[(int(c.id)+r.turns[c])%len(r.w.engines)]
		if e.condition < frozen || r.w.now.Sub(e.since) < r.notice {
			break
		}
	}
	return e
}

func (r *router) sent(j *job) {
	if j.Purpose == Continue && j.engine == r.unfit && !j.engine.broken() {
		r.w.seen["rerouted"]++
		j.fail(Refused)
	}
}

// unopened reports whether the router would take the engine's death for a failed connection.
func (j *job) unopened() bool {
	opened := j.client.streamed && (j.Purpose == Continue || j.engine.vllm)
	return !opened && j.first.IsZero() && j.engine.w.now.Sub(j.sent) < 2*time.Second
}

// describe leaves of a failure what the router shows.
func (r *router) describe(j *job, f *Failure) {
	f.Cramped = false
	switch {
	case j.hurried:
	case j.cause == Unsent, j.cause == Broken && (j.unopened() || !j.client.streamed):
		f.Cause = choose(j.client.course.Stage == Unanswered, Ambiguous, Unrouted)
		r.w.seen[choose(f.Cause == Ambiguous, "ambiguous", "unrouted")]++
	case j.cause >= Errored: // groups are hidden, and without heartbeats also pauses and queues
		if j.cause == Broken && !j.Beats() && r.w.now.Sub(j.waiting) > 2*time.Second {
			f.Cause = Ambiguous
		}
		delete(j.client.hits, j.hit)
		r.met[j.client]++
		j.client.hits[-r.met[j.client]] = true
		if j.cause != Broken && j.engine.condition != frozen {
			f.Server = fmt.Sprintf("%p %d", j.engine, j.hit)
		}
	}
}

// serves reports whether a fitting engine has worked for all the time in which a stream has looked for one.
func (r *router) serves(c *client) bool {
	return r.met[c] <= r.w.limits.Retries && slices.ContainsFunc(r.w.engines, func(e *engine) bool {
		return e != r.unfit && r.w.now.Sub(e.disturbed) > r.w.limits.Stall
	})
}
