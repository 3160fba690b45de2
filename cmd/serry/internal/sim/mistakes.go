package sim

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/waitfor"
	"github.com/serry-project/serry/pg"
)

const (
	mostMistakes = 3 // in one world, so that a rank is restarted with a mistake again, but not for ever
	// probationLimit is how long it may take to find a joiner's deadlock: 1.2 s of patience and three surveys of
	// 200 ms, on a slow clock.
	probationLimit = 2500 * time.Millisecond
)

// mistake is a joiner's opening call, which matches no call of the program.
type mistake struct {
	p     *proc
	ranks []int // of the call's group
	fault int   // its index in World.injected
}

// errs reports whether this joiner makes a mistake, as half of them do in one world in three. It draws from the
// seed alone, so that the other worlds do not depend on it.
func (p *proc) errs() bool {
	x := mix(p.w.Seed ^ 0x9b0)
	return x%3 == 0 && mix(x+uint64(p.pid))%2 == 0 && len(p.w.mistakes) < mostMistakes
}

// makeMistake issues a wrong call in one of the joiner's groups, and ends the process. It causes a mismatch if the
// others use that group next, and otherwise a deadlock.
func (p *proc) makeMistake(ctx context.Context) {
	w := p.w
	groups := slices.Sorted(maps.Keys(p.prog.groups))
	ops := []history.Op{history.AllReduce, history.AllGather, history.Broadcast, history.ReduceScatter}
	st := &step{
		op: ops[w.rnd.IntN(len(ops))], group: groups[w.rnd.IntN(len(groups))], dt: dtype.I64, reduce: dtype.Sum,
		n: []int{10, w.large + 1}[w.rnd.IntN(2)] + len(w.mistakes), // no other call has this size
	}
	g := p.prog.groups[st.group]
	w.tracef("-- %v makes a wrong call in group %x", p, g.ID())
	w.count(WrongCall)
	w.mistakes = append(w.mistakes, mistake{p, g.Slots(), len(w.injected)})
	w.recordFault(p, history.Mistake, 0, true)
	for {
		_, _, c := p.buffers(st, g, p.call())
		_, err := g.Do(ctx, c)
		switch outcome(err) {
		case history.RankLost:
		case history.Evicted, history.NoQuorum, history.Other:
			p.ends(err)
			return
		default: // the group has failed, or has no other member
			w.kill(p, Crash)
			return
		}
	}
}

// endMistakes records the end of the mistakes whose joiners a new view has lost. If the group of a mistake has no
// founder left, there may be no established member to tell who is right, so another joiner may be evicted for it.
func (w *World) endMistakes(e *pg.Event) {
	for _, m := range w.mistakes {
		f := &w.injected[m.fault]
		if f.Until != 0 {
			continue
		}
		if !e.Active.Has(m.p.slot) {
			f.Until = int64(w.now)
		}
		inGroup := func(q *proc) bool {
			isMember := e.Active.Has(q.slot) && w.incAt(q.slot, e.Epoch) == q.inc // a stopped process outlives its eviction
			return !q.dead && isMember && slices.Contains(m.ranks, q.slot)
		}
		if !slices.ContainsFunc(w.procs[:w.size], inGroup) {
			w.excuseJoiners(e)
		}
	}
}

// excuseJoiners justifies the evictions of a view for a failed probation.
func (w *World) excuseJoiners(e *pg.Event) {
	for _, q := range w.procs[w.size:] {
		if strings.Contains(e.Why, fmt.Sprintf("rank %d %s", q.slot, waitfor.FailedProbation)) {
			w.recordFault(q, history.Slow, 0, true)
		}
	}
}

// mistakesOver reports whether all joiners that have made a mistake have ended.
func (w *World) mistakesOver() bool {
	return !slices.ContainsFunc(w.mistakes, func(m mistake) bool { return !m.p.dead })
}
