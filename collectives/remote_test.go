package collectives

import (
	"errors"
	"testing"
	"time"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/dtype"

	"github.com/stretchr/testify/require"
)

var errPassing = errors.New("out of descriptors")

// failingRemote is a device.Remote whose first reads fail.
type failingRemote struct {
	device.Remote
	err  error
	left int
}

type failingQueue struct {
	device.Queue
	r *failingRemote
}

func (r *failingRemote) NewQueue() device.Queue { return failingQueue{r.Remote.NewQueue(), r} }

func (q failingQueue) Poll(done []device.Completion) int {
	n := q.Queue.Poll(done)
	if n > 0 && q.r.left > 0 {
		done[0].Err = q.r.err
		q.r.left--
	}
	return n
}

// failingRegistry refuses its first registrations.
type failingRegistry struct {
	device.Registry
	left int
}

func (r *failingRegistry) Register(s device.Span, a device.Access) (device.Key, error) {
	r.left--
	if r.left >= 0 {
		return device.Key{}, errPassing
	}
	return r.Registry.Register(s, a)
}

// failReads makes the next read of one rank from another fail.
func (w *sim) failReads(reader, owner int, err error) *failingRemote {
	p := w.ranks[reader].comm.Current().peers[owner]
	r := &failingRemote{p.Remote, err, 1}
	p.Remote = r
	return r
}

// turn steps every live rank once, and delivers the frames in flight.
func (w *sim) turn() {
	for _, x := range w.ranks {
		for from := range w.ranks {
			for w.deliver(from, x.rank) {
			}
		}
		if !x.dead {
			done, _ := x.step()
			require.Nil(w.t, done)
		}
	}
}

func forEachPath(t *testing.T, f func(t *testing.T, w *sim, k *task)) {
	for _, id := range []plan.ID{plan.OneShot, plan.Slices} {
		t.Run(id.String(), func(t *testing.T) {
			w := setup{place: placements["apart"], plan: id, inline: 100}.sim(t, 3, testSlot, 1)
			f(t, w, &task{kind: AllGather, dt: dtype.I32, n: testSlot, size: 3})
		})
	}
}

func anything([]byte) bool { return true }

func TestLargeDataIsReadIntoTheOutput(t *testing.T) {
	forEachPath(t, func(t *testing.T, w *sim, k *task) {
		for _, x := range w.ranks {
			x.start(k.call(x.rank), true)
		}
		w.turn()
		w.turn()
		x := w.ranks[0]
		for _, p := range x.comm.Current().remotes {
			remote := p.Remote.(interface{ Any(func([]byte) bool) bool })
			require.True(t, remote.Any(anything))
			require.False(t, remote.Any(func(b []byte) bool { return offsetIn(x.queue[0].Out, b) < 0 }))
		}
		require.Less(t, w.sent, 1000, "only extents have been sent")
		require.Equal(t, []int{1, 2}, x.comm.Missing(1, 1, 0).Slots(), "the owners of unfinished reads")
		w.run(func(x *simRank, o *Op) {
			require.NoError(t, k.verify(x, o))
			o.End()
			require.False(t, x.regions.Any(anything))
		})
	})
}

func TestEndRevokesAndDrains(t *testing.T) {
	forEachPath(t, func(t *testing.T, w *sim, k *task) {
		for _, x := range w.ranks {
			x.start(k.call(x.rank), true)
		}
		w.turn()
		w.turn()
		x := w.ranks[0]
		out := x.queue[0].Out
		require.True(t, x.regions.Any(anything))
		x.queue[0].End()
		require.False(t, x.regions.Any(anything))
		clear(out)
		for w.deliverRead() {
		}
		require.Equal(t, make([]byte, len(out)), out)
	})
}

func TestTransientErrorsAreRetried(t *testing.T) {
	forEachPath(t, func(t *testing.T, w *sim, k *task) {
		remote := w.failReads(0, 1, errPassing)
		registry := &failingRegistry{w.ranks[2].regions, 2}
		w.ranks[2].comm.cfg.Regions = registry
		w.all(k, true, func(x *simRank, o *Op) {
			require.NoError(t, k.verify(x, o))
			require.Equal(t, 3, o.Ver.N)
		})
		require.Zero(t, remote.left)
		require.Negative(t, registry.left)
	})
}

// A firewall that rejects connections for a moment makes a live peer look lost. No view change follows, so the read must be repeated.
func TestReadIsRetriedAfterARefusedConnection(t *testing.T) {
	forEachPath(t, func(t *testing.T, w *sim, k *task) {
		remote := w.failReads(0, 1, device.ErrLost)
		w.all(k, true, func(x *simRank, o *Op) {
			require.NoError(t, k.verify(x, o))
			require.Equal(t, 3, o.Ver.N)
		})
		require.Zero(t, remote.left)
	})
}

func TestRefusedReadWaitsForTheNextVersion(t *testing.T) {
	forEachPath(t, func(t *testing.T, w *sim, k *task) {
		w.failReads(0, 1, device.ErrKey)
		for _, x := range w.ranks {
			x.start(k.call(x.rank), true)
		}
		for range 10 {
			w.turn()
			for w.deliverRead() {
			}
		}
		require.Contains(t, w.ranks[0].comm.Missing(1, 1, 0).Slots(), 1)
		w.kill(1)
		w.run(func(x *simRank, o *Op) {
			require.NoError(t, k.verify(x, o))
			require.Equal(t, 2, o.Ver.N)
		})
	})
}

// steppedClock is the machine's memory with a clock that the test moves.
type steppedClock struct {
	machine
	now *time.Duration
}

func (m steppedClock) Now() time.Duration { return *m.now }

func TestReadsThatNeverCompleteAreReported(t *testing.T) {
	forEachPath(t, func(t *testing.T, w *sim, k *task) {
		now, c := time.Second, w.ranks[0].comm
		c.mem = steppedClock{now: &now}
		for _, x := range w.ranks {
			x.start(k.call(x.rank), true)
		}
		wait := func(turns int, each time.Duration) {
			for range turns {
				now += each
				w.turn()
			}
		}
		wait(4, time.Hour)
		require.NoError(t, c.Stalled(10*time.Second), "time in which the process did not run")
		wait(120, 100*time.Millisecond)
		require.ErrorContains(t, c.Stalled(10*time.Second), "could not read from rank")
		require.NoError(t, c.Stalled(10*time.Second))
		w.run(func(x *simRank, o *Op) { require.NoError(t, k.verify(x, o)) })
		require.Zero(t, c.reader.stall.pending)
	})
}

func TestInputOfManyPieces(t *testing.T) {
	forEachPath(t, func(t *testing.T, w *sim, k *task) {
		for _, x := range w.ranks {
			c := k.call(x.rank)
			for in := c.In; len(in) > 0; in = in[8:] {
				c.Ins = append(c.Ins, in[:8])
			}
			require.Greater(t, len(c.Ins), maxPieces)
			c.In = nil
			x.start(c, true)
		}
		w.run(func(x *simRank, o *Op) { require.NoError(t, k.verify(x, o)) })
	})
}

func TestReadPartOfAWrongLength(t *testing.T) {
	for _, id := range []plan.ID{plan.OneShot, plan.Pairwise} {
		w := setup{place: placements["apart"], plan: id, inline: 100}.sim(t, 2, testSlot, 1)
		for _, x := range w.ranks {
			x.start((&task{kind: AllToAll, dt: dtype.I32, n: 400 << x.rank, size: 2}).call(x.rank), true)
		}
		require.ErrorContains(t, w.stand(0, 1), "length: rank", id)
	}
}

// FuzzExtents passes arbitrary bytes to a rank in place of a list of extents.
func FuzzExtents(f *testing.F) {
	whole := extent{device.Key{ID: 1}, 0, 400}.append(nil)
	f.Add(uint8(0), uint8(flagExtents), whole)
	f.Add(uint8(1), uint8(flagExtents|flagRelease), extent{length: 1<<64 - 1}.append(whole))
	f.Add(uint8(2), uint8(flagExtents|flagAttached), whole[:20])
	f.Fuzz(func(t *testing.T, kind, flags uint8, list []byte) {
		id := []plan.ID{plan.OneShot, plan.Slices}[kind%2]
		w := setup{place: placements["apart"], plan: id, inline: 1}.sim(t, 2, testSlot, 1)
		k := &task{kind: kinds[int(kind/2+1)%len(kinds)], dt: dtype.I32, op: dtype.Sum, n: 400, size: 2}
		for _, x := range w.ranks {
			x.comm.cfg.Retain = -1
			x.start(k.call(x.rank), true)
		}
		for range 6 {
			for _, x := range w.ranks {
				for i := range w.wire[1] {
					if f := &w.wire[1][i]; f.Flags&flagExtents != 0 {
						f.Flags, f.Payload = flags, append(f.Payload[:len(f.Payload)/extentBytes*extentBytes-extentBytes], list[:min(len(list), 4096)]...)
						break
					}
				}
				for w.deliver(1-x.rank, x.rank) || w.deliverRead() {
				}
				if len(x.queue) > 0 && x.comm.Step(x.queue[0], true) == Done {
					x.queue = nil
				}
			}
		}
	})
}

// An arbitrary attachment is either refused, or yields only extents of the requested length.
func FuzzAttachment(f *testing.F) {
	sparse := extent{offset: 1, length: 1000}.append(nil)
	f.Add(extent{offset: 5, length: 100}.append(le.AppendUint64(sparse, 200)), uint64(250), uint64(50))
	f.Add(sparse, uint64(0), uint64(1))
	f.Fuzz(func(t *testing.T, b []byte, offset, n uint64) {
		var p part
		rest, ok := p.parseAttached(flagSparse, b)
		if !ok {
			return
		}
		if extentBytes+len(p.runs)+len(rest) != len(b) {
			t.Fatalf("%d bytes of runs and %d more, of %d", len(p.runs), len(rest), len(b))
		}
		if e, ok := p.locate(offset, n); ok && e.length != n {
			t.Fatalf("an extent of %d bytes, want %d", e.length, n)
		}
	})
}
