package sim

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
)

// crashLoop replaces ranks again and again while a Raise group is idle. Then all ranks use that group.
func crashLoop(t *testing.T, seed uint64, replacements int) {
	const ranks, stepsEach, idle = 4, 40, 1
	var r Runner
	defer r.Close()
	w := newWorld(seed, &Options{Ranks: ranks, Hosts: ranks}, &r.pool)
	w.experts, w.outages, w.most, w.limit = nil, nil, w.most*(1+replacements/10), time.Hour
	w.kinds[idle].Mode, w.slips = pg.Raise, slips{}
	sum, idleSum := step{op: history.AllReduce, n: 1}, step{op: history.AllReduce, n: 1, group: idle, root: 1}
	sum.drawType(seed, false)
	idleSum.drawType(seed, false)
	w.steps = slices.Concat(
		[]step{{op: history.Sub, child: idle, slots: []int{0, 1, 2, 3}, opts: w.kinds[idle]}, idleSum},
		slices.Repeat([]step{sum, {op: history.Boundary}}, replacements*stepsEach),
		[]step{idleSum, idleSum, idleSum, {op: history.Boundary}})
	w.did = make([]bool, len(w.steps))
	for from := range w.hosts {
		for to := range w.hosts {
			w.slow[[2]int{from, to}] = 5 * time.Millisecond // so that a replacement takes few steps
		}
	}
	w.found()
	for range replacements {
		front := w.front
		require.Empty(t, w.run(func() bool {
			return len(w.members()) == ranks && !slices.ContainsFunc(w.members(), func(p *proc) bool { return p.prog.at < front+4 })
		}), "%s%v", w.where(), w.Bad)
		p := w.victim()
		p.reported = true // a rank that falls silent again and again would wait longer than the program runs
		w.count(Crash)
		w.recordFault(p, history.Kill, 0, true)
		w.restart(p, time.Millisecond)
		w.after(0, func() { w.crash(p, 0) })
		require.Empty(t, w.run(func() bool { return p.dead }))
	}
	w.Stuck = w.run(w.done)
	survivors := w.members()
	w.close()
	w.check(&r.checker)
	require.Empty(t, w.Bad)
	require.Len(t, survivors, ranks)
	for _, p := range survivors {
		var outcomes []history.Outcome
		for _, e := range p.events {
			if e.Kind == history.Return && e.Group == w.ids[idle] {
				outcomes = append(outcomes, e.Outcome)
			}
		}
		require.Equal(t, []history.Outcome{history.RankLost, history.OK, history.OK}, outcomes[len(outcomes)-3:], "%v", p)
	}
}

func TestCrashLoopWithAnIdleGroup(t *testing.T) {
	for seed := range uint64(3) {
		crashLoop(t, seed+1, 6)
	}
	if long.Enabled {
		crashLoop(t, 4, 300)
	}
}
