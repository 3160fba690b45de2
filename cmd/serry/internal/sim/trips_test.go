package sim

import (
	"fmt"
	"math"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/race"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
)

// trips returns how many one-way trips a step takes between hosts, in a world without faults whose links are much slower than anything else.
// Data above pieceBytes is cut into frames of that size.
func trips(t *testing.T, ranks, perHost, pieceBytes int, st step) int {
	const delay = 50 * time.Millisecond
	took, _ := repeat(t, ranks, perHost, pieceBytes, delay, st)
	return int(math.Round(float64(took) / float64(delay)))
}

// repeat runs a step several times in a world without faults. It returns the average time of one, and the frames that a rank sends for it.
func repeat(t *testing.T, ranks, perHost, pieceBytes int, delay time.Duration, st step) (time.Duration, float64) {
	const repeats = 8
	var r Runner
	defer r.Close()
	w := newWorld(1, &Options{Ranks: ranks, Hosts: ranks / perHost}, &r.pool)
	w.capacity, w.onlyTCP, w.retain, w.oneSided = ranks, false, 64<<10, oneSided{inlineBytes: pieceBytes}
	w.kinds[0] = pg.Options{Timeout: w.limits.op, SlotBytes: slotBytes}
	w.experts = &ep.Config{Experts: 2 * ranks, TopK: epTopK, Hidden: epHidden}
	w.steps = slices.Concat([]step{{op: history.Step, opens: true}, {op: history.Barrier}}, slices.Repeat([]step{st}, repeats+2))
	if ranks > 64 {
		w.frameBytes = 12 << 10
	}
	w.did, w.Coverage.Faults = make([]bool, len(w.steps)), LeastFaults // or the world would add faults at its end
	for from := range w.hosts {
		for to := range w.hosts {
			w.slow[[2]int{from, to}] = delay
		}
	}
	w.first = fault.View{Epoch: 1, Size: ranks, Capacity: ranks}
	for rank := range ranks {
		p := w.newProc(w.hosts[rank/perHost], rank, false)
		m := p.memberOf()
		m.Inc = 1
		w.first.Members = append(w.first.Members, m)
		for _, q := range w.procs[:rank] {
			w.meet(p, q)
		}
	}
	reach := func(step int) time.Duration {
		require.Empty(t, w.run(func() bool { return !slices.ContainsFunc(w.procs, func(p *proc) bool { return p.prog.at < step }) }), "%s%v", w.where(), w.Bad)
		return w.now
	}
	begin, before := reach(len(w.steps)-repeats), w.dataFrames
	took, frames := reach(len(w.steps))-begin, w.dataFrames-before
	w.close()
	require.Empty(t, w.Bad)
	for _, p := range w.procs {
		for _, e := range p.events {
			require.True(t, e.Kind != history.Return || e.Outcome == history.OK, "%v: %s", p, e.AppendJSON(nil))
		}
	}
	return took / repeats, float64(frames) / repeats / float64(ranks)
}

func TestTrips(t *testing.T) {
	for _, world := range []struct{ ranks, perHost int }{{2, 1}, {4, 1}, {4, 2}} {
		t.Run(fmt.Sprintf("%d ranks, %d on each host", world.ranks, world.perHost), func(t *testing.T) {
			for _, op := range []history.Op{history.AllReduce, history.AllGather, history.AllToAll, history.ReduceScatter, history.Broadcast} {
				for _, bytes := range []int{8, 1024} {
					words := bytes / 8
					if op != history.AllReduce && op != history.Broadcast { // the step gives the size of each rank's part
						words = max(words/world.ranks, 1)
					}
					st := step{op: op, n: words}
					st.drawType(1, false)
					require.Equal(t, 1, trips(t, world.ranks, world.perHost, 0, st), "%v of %d bytes", op, bytes)
				}
			}
			// The window of a stream has 16 frames. The rows of 100 tokens need several, and those of 300 exceed it with frames of 100 bytes.
			for _, tokens := range []int{2, 8, 100} {
				require.Equal(t, 4, trips(t, world.ranks, world.perHost, 1000, step{op: history.Step, n: tokens, cut: 1}), "%d tokens", tokens)
			}
			require.Equal(t, 8, trips(t, world.ranks, world.perHost, 100, step{op: history.Step, n: epTokens, cut: 1}), "each half waits for a credit")
		})
	}
}

// The links are so slow that each operation is acknowledged separately.
func TestFramesGrowWithTheHosts(t *testing.T) {
	sizes := []int{8 * 2, 8 * 4}
	if long.Enabled && !race.Enabled {
		sizes = append(sizes, 144, 320)
	}
	for _, ranks := range sizes {
		_, frames := repeat(t, ranks, 8, 0, 20*time.Millisecond, step{op: history.Step, cut: 1})
		t.Logf("%d ranks: %.1f frames from each in a step without tokens", ranks, frames)
		require.InDelta(t, 3, frames/float64(ranks/8-1), 1, "frames for each other host")
	}
}

func TestSchedulesWithGateways(t *testing.T) {
	long.Slow(t)
	n := 150
	if long.Enabled && !race.Enabled {
		n = 3000
	}
	for _, o := range []Options{{Ranks: 6, Hosts: 2}, {Ranks: 9, Hosts: 3}} {
		for _, f := range Run(t.Context(), *first, n, runtime.GOMAXPROCS(0), o, nil).Failed {
			t.Errorf("%+v, seed %d: %v", o, f.Seed, f.Violations)
		}
	}
}
