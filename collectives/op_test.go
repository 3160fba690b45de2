package collectives

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/race"
	"github.com/serry-project/serry/internal/testing/long"

	"github.com/stretchr/testify/require"
)

const testSlot = 8192

func (k *task) String() string {
	return fmt.Sprintf("%v of %v %v, %d bytes, root %d, in place %v, uneven %v, in pieces %v", k.kind, k.dt, k.op, k.n, k.root, k.inPlace, k.uneven, k.pieces)
}

// kinds lists every kind of operation except Exchange.
var kinds = []Kind{Barrier, AllReduce, AllGather, AllToAll, Broadcast, ReduceScatter, Reduce, Gather, Scatter}

// drawType chooses a random element type and reduction for a task.
func (k *task) drawType(r *rand.Rand) {
	for {
		k.dt, k.op = dtype.All()[r.IntN(len(dtype.All()))], dtype.Ops()[r.IntN(len(dtype.Ops()))]
		if !k.kind.reduces() || dtype.Reducible(k.dt, k.op) == nil {
			return
		}
	}
}

// drawTask returns a random operation for a group of size ranks.
func drawTask(r *rand.Rand, size int) *task {
	k := &task{
		kind: kinds[r.IntN(len(kinds))], root: r.IntN(size), size: size, inPlace: r.IntN(2) == 0, uneven: r.IntN(2) == 0, pieces: r.IntN(3) == 0, seed: r.Uint64(),
	}
	k.drawType(r)
	es := k.dt.Size()
	switch r.IntN(4) {
	case 0:
		k.n = []int{testSlot - es, testSlot, testSlot + es, 3*testSlot + 5*es, testSlot / 2, testSlot/2 + es, testSlot + testSlot/2}[r.IntN(7)]
	case 1:
		k.n = r.IntN(4*testSlot) / es * es
	default:
		k.n = r.IntN(300) * es
	}
	if (k.kind == AllToAll || k.kind == ReduceScatter || k.kind == Scatter) && r.IntN(2) == 0 {
		k.n = k.n / size / es * es
	}
	return k
}

// verify compares a result with the oracle's.
func (k *task) verify(x *simRank, o *Op) error {
	want, ok := k.want(x.rank, o.Ver.Active.Slots())
	in, out := slices.Concat(append(o.Ins, o.In)...), slices.Concat(append(o.Outs, o.Out)...)
	switch {
	case !ok && o.Err == nil:
		return fmt.Errorf("rank %d: %v: succeeded without its root (set %v)", x.rank, k, o.Ver.Active.Slots())
	case !ok:
		return nil
	case o.Err != nil:
		return fmt.Errorf("rank %d: %v: %w", x.rank, k, o.Err)
	case (!k.inPlace || !o.takes(x.rank)) && k.kind != Broadcast && !bytes.Equal(k.onePiece(x.rank).In, in):
		return fmt.Errorf("rank %d: op %d: %v: its input has changed", x.rank, o.Seq, k)
	case k.kind != Barrier && !bytes.Equal(want, out):
		i := 0
		for i < len(want) && i < len(out) && want[i] == out[i] {
			i++
		}
		return fmt.Errorf("rank %d: op %d in version %d (set %v): %v: %d bytes, want %d, differ from byte %d on",
			x.rank, o.Seq, o.Ver.Epoch, o.Ver.Active.Slots(), k, len(out), len(want), i)
	}
	return nil
}

// TestSizes runs each operation at the size limits of staging buffers and chunks, on 1 to 3 ranks (6 with the tag long), on 1 to 3 hosts.
func TestSizes(t *testing.T) {
	long.Slow(t)
	for size := 1; size <= 6; size++ {
		if !full && size > 3 {
			continue
		}
		for hosts := 1; hosts <= min(size, 3); hosts++ {
			t.Run(fmt.Sprintf("%d ranks on %d hosts", size, hosts), func(t *testing.T) {
				runSizes(t, hosts, size, testSlot, 0, 8, testSlot/2-8, testSlot/2, testSlot/2+8, testSlot-8, testSlot, testSlot+8, 3*testSlot+40)
			})
		}
	}
}

// TestLargeStagingBuffers is like TestSizes, with staging buffers that exceed the eager size and hold the whole ring of chunks.
func TestLargeStagingBuffers(t *testing.T) {
	long.Slow(t)
	if race.Enabled {
		t.Skip("it would take a minute, and has one goroutine")
	}
	for size := 2; size <= 3; size++ {
		for hosts := 1; hosts <= 2; hosts++ {
			if !full && size+hosts != 3 {
				continue
			}
			t.Run(fmt.Sprintf("%d ranks on %d hosts", size, hosts), func(t *testing.T) {
				runSizes(t, hosts, size, 1<<20, eagerBytes/4+8, eagerBytes+8, (ringPlaces+2)*chunkBytes+40)
			})
		}
	}
}

// runSizes runs each operation twice with contributions of these sizes.
func runSizes(t *testing.T, hosts, size, slot int, bytes ...int) {
	w := &sim{setup: setup{inline: slot / 2}}
	w.build(t, hosts, size, Shape{SlotBytes: slot, Depth: 3, Lanes: 1}, func(int) Memory { return nil })
	r := rand.New(rand.NewPCG(uint64(size), uint64(hosts)))
	for _, kind := range kinds {
		for _, n := range bytes {
			for v := range 2 {
				k := &task{kind: kind, n: n, size: size, root: r.IntN(size),
					inPlace: v == 0, uneven: r.IntN(2) == 0, pieces: r.IntN(2) == 0, seed: r.Uint64()}
				k.drawType(r)
				k.n -= n % k.dt.Size()
				var shared [][]byte
				for _, x := range w.ranks {
					c := k.call(x.rank)
					if r.IntN(2) == 0 {
						shared = append(shared, x.share(c))
					}
					x.start(c, r.IntN(2) == 0)
				}
				w.run(func(x *simRank, o *Op) {
					require.NoError(t, k.verify(x, o))
					o.End()
				})
				for _, x := range w.ranks {
					for _, b := range shared {
						x.comm.cfg.Arena.Heap.Free(b)
					}
					require.Empty(t, x.comm.cfg.Arena.Heap.spans)
				}
			}
		}
	}
}

// share moves a call's input to the rank's Heap. If the call is in place, it moves the output too.
func (x *simRank) share(c *Call) []byte {
	if len(c.In) == 0 {
		return nil
	}
	whole := c.In
	if offsetIn(c.Out, c.In) >= 0 {
		whole = c.Out
	}
	b, err := x.comm.cfg.Arena.Heap.Alloc(len(whole))
	require.NoError(x.w.t, err)
	copy(b, whole)
	for _, p := range []*[]byte{&c.In, &c.Out} {
		if off := offsetIn(whole, *p); off >= 0 {
			*p = b[off:][:len(*p)]
		}
	}
	return b
}

// TestSchedules runs random operations, several at a time, in random interleavings and with deaths at random moments. It checks every
// result, and that the survivors agree.
func TestSchedules(t *testing.T) {
	long.Slow(t)
	seed := uint64(time.Now().UnixNano())
	count := 600
	if !full || testing.Short() {
		count = 100
	}
	for i := range uint64(count) {
		if !t.Run(fmt.Sprint(seed+i), func(t *testing.T) { schedule(t, seed+i) }) {
			break
		}
	}
}

func schedule(t testing.TB, seed uint64) {
	r := rand.New(rand.NewPCG(seed, 77))
	size := 1 + r.IntN(6)
	w := &sim{}
	if r.IntN(2) == 0 {
		w.plan, w.aloof = plan.ID(r.IntN(int(plan.Rabenseifner))), r.IntN(4) == 0
	}
	w.inline, w.pushes = []int{0, 1, 500}[r.IntN(3)], r.IntN(2) == 0
	w.build(t, min(size, []int{1, 2, 3, size}[r.IntN(4)]), size, Shape{SlotBytes: testSlot, Depth: 1 + r.IntN(4), Lanes: 1}, func(int) Memory { return nil })
	w.rnd = r
	w.mayLend(seed%3 == 0, failsOneIn(r, 30))
	n := 3 + r.IntN(8)
	tasks := make([]*task, n)
	for i := range tasks {
		tasks[i] = drawTask(r, size)
	}
	deaths := map[int]bool{} // a rank dies after each of these numbers of completed operations
	for range r.IntN(min(size, 4)) {
		deaths[r.IntN(n*size)] = true
	}
	type outcome struct {
		epoch uint64
		ok    bool
	}
	got := make([]map[uint64]outcome, size)
	for _, x := range w.ranks {
		got[x.rank] = map[uint64]outcome{}
		for _, k := range tasks {
			c := k.call(x.rank)
			if r.IntN(3) == 0 {
				x.share(c)
			}
			x.start(c, true)
		}
	}
	completed := 0
	for deaths[0] {
		delete(deaths, 0)
		w.kill(r.IntN(size))
	}
	w.run(func(x *simRank, o *Op) {
		require.NoError(t, tasks[o.Seq-1].verify(x, o))
		got[x.rank][o.Seq] = outcome{o.Ver.Epoch, o.Err == nil}
		completed++
		if deaths[completed] {
			alive := []int{}
			for _, y := range w.ranks {
				if !y.dead {
					alive = append(alive, y.rank)
				}
			}
			if len(alive) > 1 {
				w.kill(alive[r.IntN(len(alive))])
			}
		}
	})
	var first map[uint64]outcome
	for _, x := range w.ranks {
		if x.dead {
			continue
		}
		require.Len(t, got[x.rank], n)
		if first == nil {
			first = got[x.rank]
		}
		require.Equal(t, first, got[x.rank], "rank %d", x.rank)
	}
}
