package collectives

import (
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/race"
	"github.com/serry-project/serry/internal/testing/long"

	"github.com/stretchr/testify/require"
)

// placements are different ways to assign ranks to hosts.
var placements = map[string]func(rank int) int{
	"one host":    func(int) int { return 0 },
	"apart":       func(r int) int { return r },
	"pairs":       func(r int) int { return r / 2 },
	"threes":      func(r int) int { return r / 3 },
	"round robin": func(r int) int { return r % 2 },
}

func (s setup) sim(t testing.TB, size, slot, depth int) *sim {
	w := &sim{setup: s}
	w.build(t, size, size, Shape{SlotBytes: slot, Depth: depth, Lanes: 1}, func(int) Memory { return nil })
	return w
}

// all runs a task on the live ranks.
func (w *sim) all(k *task, keep bool, done func(*simRank, *Op)) {
	for _, x := range w.ranks {
		if !x.dead {
			x.start(k.call(x.rank), keep)
		}
	}
	w.run(done)
}

// For every algorithm, link type, chunk size and set of inactive ranks, the result has the same bits as a naive loop. An algorithm that
// reorders the sums must match the loop only for integers, but all ranks must still agree.
func TestEveryPlanGivesTheSameBits(t *testing.T) {
	long.Slow(t)
	sizes := []int{2, 3, 4, 5, 6, 7, 8, 11}
	if !full {
		sizes = []int{2, 5, 8}
	}
	if race.Enabled || testing.Short() {
		sizes = []int{5}
	}
	for _, a := range plan.Algorithms() {
		t.Run(a.ID.String(), func(t *testing.T) {
			taken := map[Kind]bool{}
			for _, size := range sizes {
				for name, place := range placements {
					r := rand.New(rand.NewPCG(uint64(size)<<8|uint64(a.ID), uint64(name[0])))
					slot := 1024 << r.IntN(3)
					w := setup{place: place, plan: a.ID, anyOrder: a.Reorders || r.IntN(4) == 0, aloof: r.IntN(4) == 0, inline: []int{0, 1, 100}[r.IntN(3)], pushes: r.IntN(2) == 0}.sim(t, size, slot, 2)
					w.rnd = r
					for _, n := range []int{0, 16 * r.IntN(20), slot + 16, -1, 16 * r.IntN(20), 16 * r.IntN(slot)} {
						if n < 0 {
							w.kill(r.IntN(size))
							continue
						}
						for _, op := range a.Ops {
							k := drawTask(r, size)
							k.kind, k.n = Kind(op), n
							if k.kind != AllReduce && k.kind != Reduce && k.kind != Broadcast {
								k.n = n / 3 &^ 15
							}
							k.drawType(r)
							k.n += min(n, k.dt.Size())
							if w.sameBits(k, fmt.Sprintf("%d ranks, %s", size, name)) == a.ID {
								taken[k.kind] = true
							}
						}
					}
				}
			}
			require.Len(t, taken, len(a.Ops))
		})
	}
}

func (w *sim) sameBits(k *task, where string) (id plan.ID) {
	var first []byte
	w.all(k, len(w.lost) > 0 || w.rnd.IntN(2) == 0, func(x *simRank, o *Op) {
		var reordered bool
		id, reordered = o.Plan()
		require.True(w.t, w.anyOrder || !reordered)
		if !reordered || dtype.Reducible(k.dt, dtype.BOr) == nil {
			require.NoError(w.t, k.verify(x, o), "%s, %v", where, id)
		}
		if out := slices.Concat(append(o.Outs, o.Out)...); first == nil {
			first = out
		} else if k.kind == AllReduce {
			require.Equal(w.t, first, out, where)
		}
		o.End()
	})
	return id
}

// With three hosts of two ranks, each host sends no more than the minimum for a group of three ranks.
func TestTwoLevelsUseEachWireOnce(t *testing.T) {
	const n = 6 * testSlot
	for kind, want := range map[Kind]int{AllReduce: 4 * n, Broadcast: 2 * n, AllGather: 2 * 6 * n, ReduceScatter: 2 * 6 * n} {
		w := setup{place: placements["pairs"], plan: plan.TwoLevel}.sim(t, 6, testSlot, 1)
		k := &task{kind: kind, dt: dtype.F32, op: dtype.Sum, n: n, size: 6}
		w.all(k, true, func(x *simRank, o *Op) { require.NoError(t, k.verify(x, o)) })
		require.InEpsilon(t, want, w.sent, 0.01, "%v", kind)
	}
}

// stand steps some ranks until they have been blocked for long enough to send their calls to all members. It returns any mismatch.
func (w *sim) stand(ranks ...int) error {
	for i := range 40 {
		if i == 30 {
			time.Sleep(announceAfter)
		}
		for _, r := range ranks {
			x := w.ranks[r]
			for from := range w.ranks {
				for w.deliver(from, r) {
				}
			}
			st := x.comm.Step(x.queue[0], true)
			require.NotEqual(w.t, Done, st)
			if st == Mismatch {
				return x.queue[0].Err
			}
		}
	}
	return nil
}

func TestSchedulesFindAMismatch(t *testing.T) {
	for _, c := range []struct {
		plan   plan.ID
		kind   Kind
		change func(*task)
		want   string
	}{
		{plan.Binomial, Broadcast, func(k *task) { k.root = 1 }, "root"}, // each rank expects the data from the other, so neither sends anything
		{plan.Doubling, AllReduce, func(k *task) { k.dt = dtype.F32 }, "dtype"},
		{plan.Auto, AllReduce, func(k *task) { k.n = 1 << 20 }, "length"},
		{plan.TwoLevel, AllGather, func(k *task) { k.kind = Barrier }, "operation:"},
		{plan.Pairwise, AllToAll, func(k *task) { k.n = 0 }, "length"},
		{plan.Bruck, AllToAll, func(k *task) { k.n = 2 * plan.CellBytes }, "length"},
	} {
		for _, place := range []string{"apart", "pairs"} {
			w := setup{place: placements[place], plan: c.plan}.sim(t, 4, testSlot, 1)
			for _, x := range w.ranks {
				k := &task{kind: c.kind, dt: dtype.I32, op: dtype.Sum, n: 64, size: 4}
				if x.rank == 0 {
					c.change(k)
				}
				x.start(k.call(x.rank), true)
			}
			require.ErrorContains(t, w.stand(0, 1, 2, 3), c.want, "%v, %s", c.plan, place)
		}
	}
}

// All ranks report a rank that has not arrived as missing, even those that receive nothing from it. A rank that stops in mid-operation is
// reported by the rank that waits for its message.
func TestSchedulesReportStoppedRankAsMissing(t *testing.T) {
	w := setup{place: placements["apart"], plan: plan.Ring, anyOrder: true}.sim(t, 4, testSlot, 1)
	k := &task{kind: AllReduce, dt: dtype.I32, op: dtype.Sum, n: testSlot, size: 4}
	for _, x := range w.ranks {
		x.start(k.call(x.rank), true)
	}
	require.NoError(t, w.stand(0, 1, 2))
	for _, x := range w.ranks[:3] {
		require.Contains(t, x.comm.Missing(1, 1, 0).Slots(), 3)
	}
	require.NoError(t, w.stand(0, 2, 3))
	require.Equal(t, []int{1}, w.ranks[2].comm.Missing(1, 1, 0).Slots())
}

// One rank returns, while another still lacks a message from a rank that has died. The first must forward the result to the second.
func TestRetainedResultIsForwarded(t *testing.T) {
	w := setup{place: placements["apart"], plan: plan.Binomial}.sim(t, 3, testSlot, 1)
	k := &task{kind: AllReduce, dt: dtype.BF16, op: dtype.Avg, n: 64, size: 3, inPlace: true}
	for _, x := range slices.Backward(w.ranks) {
		x.start(k.call(x.rank), true)
		w.deliver(1, 0)
		w.deliver(2, 0)
		x.step()
	}
	w.deliver(0, 1)
	done, _ := w.ranks[1].step()
	require.NotNil(t, done)
	w.wire[2] = nil
	w.kill(0)
	w.run(func(x *simRank, o *Op) {
		require.Equal(t, 3, o.Ver.N)
		require.NoError(t, k.verify(x, o))
	})
}

// FuzzMessage passes arbitrary bytes to a rank in place of a schedule's message.
func FuzzMessage(f *testing.F) {
	f.Add(uint8(0), []byte{4, 1, 2, 3, 4}, uint64(5))
	f.Add(uint8(0), []byte{255, 255, 255, 255, 255, 255, 255, 255, 255, 1, 0}, uint64(11))
	f.Add(uint8(1), []byte{1, 2}, uint64(4))
	f.Fuzz(func(t *testing.T, kind uint8, payload []byte, total uint64) {
		w := setup{place: placements["apart"], plan: plan.Bruck}.sim(t, 4, testSlot, 1)
		k := &task{kind: []Kind{AllToAll, AllReduce, AllGather, Broadcast}[kind%4], dt: dtype.F16, op: dtype.Sum, n: 4, size: 4}
		for _, x := range w.ranks {
			x.start(k.call(x.rank), true)
		}
		for range 6 {
			for _, x := range w.ranks {
				for i := range w.wire[x.rank] {
					w.wire[x.rank][i].Payload, w.wire[x.rank][i].Total = payload[:min(len(payload), 4096)], total
				}
				for from := range w.ranks {
					w.deliver(from, x.rank)
				}
				if len(x.queue) > 0 && x.comm.Step(x.queue[0], true) == Done {
					x.queue = nil
				}
			}
		}
	})
}

// With more outstanding operations than staging buffers, the ranks advance without the help of a timer.
func TestRankWaitingForStagingBufferReportsProgress(t *testing.T) {
	w := setup{place: placements["apart"], plan: plan.OneShot}.sim(t, 2, testSlot, 1)
	for i := range 20 {
		x := w.ranks[i%2]
		if i < 6 {
			x.start(&Call{Kind: Barrier}, false)
		}
		for w.deliver(1-x.rank, x.rank) {
		}
		x.step()
	}
	require.EqualValues(t, 3, w.ranks[0].comm.Done())
}

func TestAChoiceIsLoggedOnce(t *testing.T) {
	var log strings.Builder
	w := setup{place: placements["one host"], plan: plan.Halving}.sim(t, 2, testSlot, 1)
	w.ranks[0].comm.cfg.Log = slog.New(slog.NewTextHandler(&log, nil))
	for range 2 {
		w.all(&task{kind: AllReduce, dt: dtype.I32, op: dtype.Sum, n: 8, size: 2}, false, func(*simRank, *Op) {})
	}
	require.Equal(t, 1, strings.Count(log.String(), "halving is forced, but all ranks share memory"), log.String())
}
