package sim

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/base/wire"
)

// Options restrict a run. With the zero value, everything is drawn from the seed.
type Options struct {
	Ranks, Hosts int
	Trace        bool
	Faults       int    // the number of faults in each world (default: 3 to 5)
	Kinds        []Kind // the allowed kinds of faults (default: all)
	Without      []int  // indexes of planned faults that are skipped

	pace pace
}

// Result is the outcome of one world. It does not refer to the world's memory, which is reused.
type Result struct {
	Seed       uint64
	Ranks      int
	Violations []history.Violation
	Faults     []string // the planned faults, if there is a violation
	Coverage   Coverage
	End        uint64        // a hash of the final view and of all outcomes
	Took       time.Duration // on the virtual clock
	Trace      string
}

// Runner runs worlds one after the other and keeps their memory, until Close.
type Runner struct {
	pool    pool
	checker history.Checker
}

// Close ends the coroutines that wait for the next world.
func (r *Runner) Close() {
	for _, c := range r.pool.idle {
		c.stop()
	}
	r.pool = pool{}
}

// Run runs the world of a seed, and checks it.
func (r *Runner) Run(seed uint64, o Options) *Result {
	w := r.run(seed, &o)
	x := &Result{Seed: seed, Ranks: w.size, Violations: w.Bad, Coverage: w.Coverage, End: w.end(), Took: w.now, Trace: w.Trace()}
	if len(w.Bad) > 0 {
		x.Faults = w.faultPlan()
	}
	r.pool.giveBack(w)
	r.runPair(x, o)
	return x
}

// Shrink removes faults from a failing world one at a time, as long as it still fails, or until ctx ends.
func (r *Runner) Shrink(ctx context.Context, seed uint64, o Options) (*Result, Options) {
	best := r.Run(seed, o)
	for i := 0; i < len(best.Faults) && len(best.Violations) > 0 && ctx.Err() == nil; i++ {
		if slices.Contains(o.Without, i) {
			continue
		}
		less := o
		less.Without = append(slices.Clone(o.Without), i)
		if x := r.Run(seed, less); len(x.Violations) > 0 {
			best, o = x, less
		}
	}
	return best, o
}

func (r *Runner) run(seed uint64, o *Options) *World {
	r.pool.keepAll = o.Ranks > 0
	w := newWorld(seed, o, &r.pool)
	if o.Trace {
		w.trace = &strings.Builder{}
	}
	w.drawFaults(o.Faults, o.Kinds)
	for _, i := range o.Without {
		if i < len(w.faults) {
			w.faults[i].done = true
		}
	}
	w.found()
	w.Stuck = w.run(w.done)
	w.Coverage.Accesses = w.accesses
	if w.Stuck != "" {
		for _, p := range w.procs {
			if !p.dead {
				w.tracef("%v: %s", p, p.seat.Where())
			}
		}
	}
	w.close()
	w.check(&r.checker)
	return w
}

// close ends the world's threads.
func (w *World) close() {
	w.cur = nil
	for _, p := range w.procs {
		was := p.dead
		p.dead = true
		for _, t := range []*thread{p.loop, p.caller, p.second} {
			if t != nil && !t.over {
				t.kill()
			}
		}
		p.dead = was
		for _, x := range p.linked {
			x.Forget()
		}
	}
}

// check gives the histories to the checker.
func (w *World) check(c *history.Checker) {
	run := history.Run{
		Faults: w.injected, World: 1, End: int64(w.now), Want: w.want, Detect: int64(w.limits.detect), Deadline: int64(w.limits.op), Live: w.Stuck == "" && w.alive() && w.settled(), Frames: w.onlyTCP || len(w.hosts) > 1, Witness: w.witness != nil,
		Probation: int64(probationLimit),
		Continue: func(g uint64) bool {
			for i, id := range w.ids {
				if id == g {
					return w.kinds[i].Mode == 0
				}
			}
			return false
		},
	}
	for _, p := range w.procs {
		x := history.Process{Slot: p.slot, Inc: p.inc, Host: p.host.id, Events: p.events}
		if p.dead && p.ended == 0 {
			x.Killed = int64(max(p.killed, 1))
		}
		run.Procs = append(run.Procs, x)
	}
	if w.Stuck != "" { // first, because violate keeps only a few
		w.violate("P5", "the world is stuck: %s; %s", w.Stuck, w.where())
	}
	for _, v := range c.Check(&run) {
		w.Bad = append(w.Bad, history.Violation{Property: v.Property, Text: v.Text})
	}
	w.checkOutages()
	w.checkLanes()
	if w.pace == drawn && w.Coverage.short() && w.alive() {
		w.violate("P5", "the world ends too early, and somebody is left: %+v", w.Coverage)
	}
}

// alive reports whether any member is alive.
func (w *World) alive() bool {
	for _, p := range w.procs {
		if !p.dead && p.member {
			return true
		}
	}
	return false
}

// where describes each live process's position in the program.
func (w *World) where() string {
	var b strings.Builder
	for _, p := range w.procs {
		if p.dead {
			continue
		}
		fmt.Fprintf(&b, "%v: step %d.%d, member %v, over %v, stopped %v; ", p, p.prog.at, p.prog.tail, p.member, p.over, p.stopped)
	}
	return b.String()
}

// faultPlan describes the planned faults.
func (w *World) faultPlan() (s []string) {
	for _, f := range w.faults {
		s = append(s, f.String())
	}
	return s
}

// end returns a hash of the last view, and of the outcomes of all processes and operations.
func (w *World) end() uint64 {
	h := w.last.Digest()
	for _, p := range w.procs {
		h = wire.Hash(h, uint64(p.slot)<<32|uint64(p.inc)<<16|uint64(p.ended))
		for i := range p.events {
			e := &p.events[i]
			h = wire.Hash(h, uint64(e.Kind)<<56|uint64(e.Op)<<48|uint64(e.Outcome)<<40|e.Epoch)
		}
	}
	return h
}
