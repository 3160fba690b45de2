package collectives

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/testing/long"

	"github.com/stretchr/testify/require"
)

var copying = []Kind{AllGather, AllToAll, Broadcast, Gather, Scatter}

// simPrivate is a rank's private memory, as a peer reads it.
type simPrivate struct {
	owner  *simRank
	before func() error // runs before each read, and may fail it
}

func (p simPrivate) Err() error { return nil }

func (p simPrivate) Read(dst []byte, addr uint64) error {
	var src []byte
	for _, o := range p.owner.queue {
		if off := addr - cma.Addr(o.in.one); off < uint64(len(o.in.one)) {
			src = o.in.one[off:]
		}
	}
	if p.before() != nil || p.owner.dead || len(src) < len(dst) {
		clear(dst)
		return cma.ErrFault
	}
	copy(dst, src)
	return nil
}

// mayLend lets the ranks of each host read each other's private memory.
func (w *sim) mayLend(always bool, before func() error) {
	for _, x := range w.ranks {
		x.comm.cfg.Arena.AlwaysLend = always
		for _, p := range x.comm.Current().locals {
			p.Private = simPrivate{w.ranks[p.Rank], before}
		}
	}
}

// failsOneIn makes reads fail at random.
func failsOneIn(r *rand.Rand, n int) func() error {
	return func() error {
		if r.IntN(n) == 0 {
			return cma.ErrFault
		}
		return nil
	}
}

func succeeds() error { return nil }

func (w *sim) startAll(k *task) {
	for _, x := range w.ranks {
		x.start(k.call(x.rank), true)
	}
}

func TestSingleCopyBypassesStagingBuffers(t *testing.T) {
	w := settled(t, 1, 3)
	w.mayLend(true, succeeds)
	for _, kind := range copying {
		for i, n := range []int{testSlot / 4, 3 * testSlot} {
			k := &task{kind: kind, dt: dtype.I32, n: n, size: 3, root: 1, inPlace: i == 1 && kind != AllToAll}
			w.startAll(k)
			w.run(func(x *simRank, o *Op) {
				require.NoError(t, k.verify(x, o))
				require.Equal(t, make([]byte, testSlot), x.comm.own.staging[0].data, kind)
			})
		}
	}
}

func TestOnlyRanksThatHaveNotReadAreMissing(t *testing.T) {
	w := settled(t, 1, 3)
	w.mayLend(true, succeeds)
	w.startAll(&task{kind: AllGather, dt: dtype.I32, n: testSlot, size: 3})
	for _, r := range []int{2, 1, 0, 1} {
		w.ranks[r].step()
	}
	require.Equal(t, []int{2}, w.ranks[0].comm.Missing(1, 2, 0).Slots())
}

// The results stay right although reads fail at random, and a rank dies after a random step.
func TestSingleCopiesWithFaults(t *testing.T) {
	long.Slow(t)
	ended := map[bool]int{} // counts the finished operations, by whether they used a single copy
	for seed := range uint64(40) {
		r := rand.New(rand.NewPCG(seed, 2))
		w := settled(t, 1, 5)
		w.rnd = r
		w.mayLend(true, failsOneIn(r, 20))
		for _, victim := range r.Perm(5)[:4] {
			k := drawTask(r, 5)
			k.kind, k.n = copying[r.IntN(len(copying))], testSlot/4<<r.IntN(4)
			w.install(func() bool { return true })
			w.startAll(k)
			var epochs []uint64
			done := func(x *simRank, o *Op) {
				require.NoError(t, k.verify(x, o), "seed %d", seed)
				ended[o.lending.open]++
				if x.rank != victim {
					epochs = append(epochs, o.Ver.Epoch)
				}
			}
			for range r.IntN(30) {
				if x := w.ranks[r.IntN(5)]; !x.dead {
					if o, _ := x.step(); o != nil {
						done(x, o)
					}
				}
			}
			w.kill(victim)
			w.run(done)
			require.Len(t, slices.Compact(epochs), 1, "seed %d", seed)
		}
	}
	require.Len(t, ended, 2)
}

// The root has set its got word. It then cancels while a peer is reading, and reuses its buffer.
func TestALoanEndsInTheMiddleOfARead(t *testing.T) {
	w := settled(t, 1, 2)
	root, reader := w.ranks[0], w.ranks[1]
	w.startAll(&task{kind: Broadcast, dt: dtype.I32, n: testSlot, size: 2})
	o, in := root.queue[0], root.queue[0].In
	w.mayLend(true, func() error {
		o.End()
		copy(in, "a secret")
		return nil
	})
	reader.step()
	root.step()
	require.True(t, o.lending.got)
	for range 3 {
		done, _ := reader.step()
		require.Nil(t, done)
	}
	require.False(t, bytes.Contains(reader.queue[0].Out, []byte("a secret")))
}

func TestSingleCopyIsSplitIntoSteps(t *testing.T) {
	w := settled(t, 1, 4)
	w.kill(1)
	w.install(func() bool { return true })
	w.mayLend(true, succeeds)
	most, r := w.shape.lentStep(), rand.New(rand.NewPCG(1, 2))
	for i, kind := range slices.Concat(copying, copying) {
		k := &task{kind: kind, dt: dtype.I32, n: most/2 + i%2*100, size: 4, root: 2}
		w.startAll(k)
		for left, steps := 3, 0; left > 0; steps++ {
			require.Less(t, steps, 10000)
			x := w.ranks[r.IntN(4)]
			if x.dead || len(x.queue) == 0 {
				continue
			}
			out := x.queue[0].Out
			before, changed := slices.Clone(out), 0
			o, moved := x.step()
			for i := 0; i < len(out); i += 64 {
				if out[i] != before[i] {
					changed += 64
				}
			}
			require.LessOrEqual(t, changed, most+4*64, kind)
			require.True(t, moved || changed == 0, kind)
			if o != nil {
				require.NoError(t, k.verify(x, o))
				require.True(t, o.lending.open)
				left--
			}
		}
	}
}

func TestOneRankNeverLends(t *testing.T) {
	w := settled(t, 1, 2)
	w.mayLend(true, func() error { t.Error("a read"); return nil })
	w.ranks[1].comm.cfg.Arena.NeverLend = true
	k := &task{kind: AllGather, dt: dtype.I32, n: testSlot, size: 2}
	w.startAll(k)
	w.run(func(x *simRank, o *Op) { require.NoError(t, k.verify(x, o)) })
}

func TestSingleCopyWithMismatchedCalls(t *testing.T) {
	for _, kind := range copying {
		w := settled(t, 1, 2)
		w.mayLend(true, succeeds)
		for _, x := range w.ranks {
			x.start((&task{kind: kind, dt: dtype.I32, n: testSlot / 4 << x.rank, size: 2}).call(x.rank), true)
		}
		var all []Status
		for i := range 6 {
			x := w.ranks[i%2]
			all = append(all, x.comm.Step(x.queue[0], true))
		}
		require.Contains(t, all, Mismatch, kind)
		require.NotContains(t, all, Done, kind)
	}
}

// slowCopies is a Memory whose clock advances with each copy to or from a staging buffer.
type slowCopies struct {
	machine
	now *time.Duration
}

func (m slowCopies) Now() time.Duration { return *m.now }

func (m slowCopies) Copy(dst, src []byte) {
	*m.now += time.Microsecond
	copy(dst, src)
}

func TestAutotunerPicksFasterMode(t *testing.T) {
	var now, read time.Duration
	var fault error
	w := &sim{}
	w.build(t, 1, 2, Shape{SlotBytes: testSlot, Depth: 4, Lanes: 1}, func(int) Memory { return slowCopies{now: &now} })
	reads := 0
	w.mayLend(false, func() error {
		now += read
		reads++
		return fault
	})
	k := &task{kind: AllToAll, dt: dtype.I32, n: testSlot / 2, size: 2}
	calls := []*Call{k.call(0), k.call(1)}
	lent := func(after int) int { // returns how many of 100 operations use a single copy
		for i := range after + 100 {
			if i == after {
				reads = 0
			}
			for r, x := range w.ranks {
				x.start(calls[r], true)
			}
			w.run(func(*simRank, *Op) {})
		}
		return reads / 2
	}
	require.Greater(t, lent(20), 90)
	read = 5 * time.Microsecond
	require.Less(t, lent(2*maxTrialGap), 10)
	read = 0
	require.Greater(t, lent(2*maxTrialGap), 90)
	fault = cma.ErrFault
	require.Less(t, lent(2*maxTrialGap), 10)
}

func TestAutotunerTriesEachOptionAlone(t *testing.T) {
	for fastest := range modeTimed {
		var k tuningClass
		for range 100 {
			w := k.next
			counts, next := k.begin(w, modeNonTemporal|modeSingleCopy)
			k.next = next
			if counts {
				k.end(w, 1+time.Duration((w&^modeTimed)^fastest))
			}
		}
		require.Equal(t, fastest, k.best)
	}
}
