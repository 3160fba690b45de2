package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/base/waitfor"
	"github.com/serry-project/serry/pg"
)

const (
	epLayers      = 3
	trustedPasses = 4 // after so many, positions count
)

// slips are the errors of a world's established ranks. One of them errs at a time, and
// ends afterwards. Most slips come among the other faults. The last one waits until those are over, because its
// outcome could not be predicted otherwise.
type slips struct {
	on       bool
	numbered bool // steps have layer numbers
	lastDone bool
	latest   *proc // the rank that has erred last

	clashDue bool
	clasher  *proc // makes another call than the others at the end of the program
}

// drawSlips draws from the seed alone, so that the other worlds do not depend on it.
func (w *World) drawSlips() {
	x := mix(w.Seed ^ 0x511b)
	w.slips = slips{on: x%3 != 0 && w.experts != nil, numbered: x>>8%3 != 0, clashDue: x>>16%8 == 0}
	if w.slips.on {
		w.most *= 1 + 2*epLayers // each round of the tail has two exchanges for each layer, beside its one operation
	}
}

// slipping reports whether a rank has erred, and is still a member.
func (w *World) slipping() bool {
	p := w.slips.latest
	return p != nil && (!p.dead || w.last.Has(p.slot) && w.incAt(p.slot, w.epoch) == p.inc)
}

// isEstablished reports whether p is certain not to be on probation.
func (p *proc) isEstablished() bool { return p.pid < p.w.size || p.prog.passes > trustedPasses }

// established returns the live members among the ranks for which that is certain.
func (w *World) established(ranks slots.Set) []*proc {
	return slices.DeleteFunc(slices.Clone(w.procs), func(p *proc) bool {
		return p.dead || !p.isEstablished() || !ranks.Has(p.slot)
	})
}

// isNeeded reports whether p is the last holder of an expert among the ranks.
func (p *proc) isNeeded(ranks slots.Set) bool {
	place := p.placement()
	return len(place.Lost(ranks.Minus(slots.Of(p.slot)))) > len(place.Lost(ranks))
}

// isOutvoted reports whether the ranks must evict p if it is out of step.
func (p *proc) isOutvoted(ranks slots.Set) bool {
	return len(p.w.established(ranks.Minus(slots.Of(p.slot)))) >= 2 && !p.isNeeded(ranks)
}

// runPass runs all layers once, in each round of the program's tail. It returns false if the process has ended.
func (p *proc) runPass(ctx context.Context) bool {
	w := p.w
	p.prog.passes++
	for layer := 0; w.slips.on && layer < epLayers; layer++ {
		p.prog.tail++
		st := &step{op: history.Step, n: 2, cut: 1, layer: layer}
		due := layer == 1 && p.prog.passes > trustedPasses && !w.slips.lastDone
		due = due && len(w.established(w.last)) == w.last.Len()
		if due && w.calm() && w.Coverage.Faults >= LeastFaults {
			w.slips.lastDone = true
			p.slipLast(ctx, st)
		}
		if p.dead || !p.expertStep(ctx, st) {
			return false
		}
	}
	return true
}

// slipLast leaves a pass early: for the collective that follows it, or for the next pass.
func (p *proc) slipLast(ctx context.Context, st *step) {
	switch {
	case p.prog.experts == nil || p.w.last.Len() < 2:
	case p.isOutvoted(p.w.last) && p.w.chance(0.7):
		p.slip(SkippedSteps, func() error {
			_, err := p.seat.World.Barrier(ctx)
			return err
		})
	default:
		p.slip(WrongLayer, func() error {
			_, _ = p.seat.World.Boundary(ctx, nil)
			return p.strayStep(ctx, st, 0, nil)
		})
	}
}

// maySlip lets a rank err now and then, in place of a step or of an operation of a subgroup.
func (p *proc) maySlip(ctx context.Context, st *step) {
	w := p.w
	able := w.slips.on && p.isEstablished() && p.prog.experts != nil
	if !able || len(w.members()) < 2 {
		return
	}
	if w.slipping() || !w.chance(0.15/float64(w.size)) {
		return
	}
	cancelled := &cancelledAt{ctx, w, w.now + w.between(0, time.Millisecond)}
	inSubgroup := st.op < history.Pair && st.group != 0
	switch g, draw := p.prog.groups[st.group], w.rnd.IntN(3); {
	case inSubgroup && g != nil && draw == 0:
		p.slip(Cancel, func() error {
			_, _, call := p.buffers(st, g, p.call())
			_, err := g.Do(cancelled, call)
			return err
		})
	case st.op != history.Step || st.cut == 0:
	case draw == 0:
		p.slip(Cancel, func() error { return p.strayStep(cancelled, st, st.layer, nil) })
	case draw == 1:
		p.slip(Panic, func() error { return p.strayStep(ctx, st, st.layer, errPanic) })
	case w.slips.numbered:
		p.slip(WrongLayer, func() error { return p.strayStep(ctx, st, st.layer+1, nil) })
	}
}

// cancelledAt is a context that is cancelled at a time of the simulation.
type cancelledAt struct {
	context.Context
	w  *World
	at time.Duration
}

func (c *cancelledAt) Err() error {
	if c.w.now >= c.at {
		return context.Canceled
	}
	return nil
}

// slip makes a mistake. Unless the process is evicted for it, it exits a little later. A process in the wrong
// layer may be killed before that.
func (p *proc) slip(kind Kind, mistake func() error) {
	w := p.w
	w.tracef("-- %v errs: %v", p, kind)
	w.count(kind)
	w.slips.latest = p
	w.recordFault(p, history.Slip, 0, true)
	fault := len(w.injected) - 1
	if kind == WrongLayer && w.chance(0.3) {
		p.dieDuringVote()
	}
	err := mistake()
	w.injected[fault].Until = int64(w.now)
	if o := outcome(err); o == history.Evicted || o == history.NoQuorum {
		p.ends(err)
		return
	}
	w.sleep(p.caller, w.between(0, 50*time.Millisecond))
	w.kill(p, Crash)
}

// dieDuringVote kills p soon, and delays the messages within its host. The others may then notice the death
// before they have evicted p. If all ranks share a host, they count what p has completed as their own progress.
func (p *proc) dieDuringVote() {
	const lag = 5 * time.Millisecond
	w := p.w
	p.host.lag += lag
	w.later(2*lag, func() { p.host.lag -= lag })
	w.later(w.between(0, time.Millisecond), func() { w.kill(p, Crash) })
}

var errPanic = errors.New("a bug in an expert")

// strayStep runs a step with the weights of a layer, or panics in it if bug is not nil.
func (p *proc) strayStep(ctx context.Context, st *step, layer int, bug error) (err error) {
	defer func() {
		if r := recover(); r != nil && r != any(bug) {
			panic(r)
		}
	}()
	e := history.Event{Kind: history.Issue, Op: history.Step, Group: epGroup, Call: p.call(), N: uint32(layer)}
	p.note(e)
	x, experts, weights := p.tokens(st, e.Call)
	h, err := p.dispatch(ctx, layer, x, experts, weights)
	defer h.Release()
	if err != nil {
		return err
	} else if bug != nil {
		panic(bug)
	}
	report, err := p.compute(ctx, h, layer, false, x)
	if _, version := h.Active(); err == nil {
		e.Kind, e.Outcome = history.Return, history.OK
		e.Seq, e.Epoch, e.Set = version<<32|report.Seq, report.Epoch, report.Active
		p.recordViews()
		p.note(e)
	}
	return err
}

// checkMismatch checks that a step among these ranks had to fail, because no rank could be evicted.
func (w *World) checkMismatch(ranks slots.Set, err *ep.ErrMismatch) {
	if p := w.slips.latest; p == nil || p.isOutvoted(ranks) {
		w.violate("P12", "a step of ranks %v fails, although most of them agree: %v", ranks, err)
	}
}

// checkVote checks a new view that follows w.last. No vote may evict an expert's last holder. If the rank
// that errs is the only established one, the joiners may be evicted for its mistake.
func (w *World) checkVote(e *pg.Event) {
	p := w.slips.latest
	if p == nil || !w.slipping() {
		return
	}
	outvoted := strings.Contains(e.Why, fmt.Sprintf("rank %d %s", p.slot, waitfor.OutOfStep))
	if outvoted && p.isNeeded(w.last) {
		w.violate("P12", "%v is the last holder of an expert, and is evicted: %s", p, e.Why)
	}
	if len(w.established(w.last.Minus(slots.Of(p.slot)))) == 0 {
		w.excuseJoiners(e)
	}
}

// clash ends the program of one world in eight with a mismatch between established ranks, in the world's group.
func (p *proc) clash(ctx context.Context) {
	w, world := p.w, p.seat.World
	if ranks := w.established(w.last); w.slips.clashDue && len(ranks) >= 2 {
		w.slips.clasher = ranks[w.rnd.IntN(len(ranks))]
		w.count(Clash)
		w.recordFault(w.slips.clasher, history.Clash, 0, false)
	}
	w.slips.clashDue = false
	if w.slips.clasher == nil {
		return
	}
	p.prog.tail++
	e := history.Event{Kind: history.Issue, Op: history.Barrier, Group: world.ID(), Call: p.call()}
	p.note(e)
	var err error
	if x := pg.F32([]float32{1}); p == w.slips.clasher {
		_, err = world.AllReduce(ctx, x, x, dtype.Sum)
	} else {
		_, err = world.Barrier(ctx)
	}
	p.recordViews()
	e.Kind, e.Outcome = history.Return, outcome(err)
	if err != nil {
		explain(&e, err)
	}
	p.note(e)
}
