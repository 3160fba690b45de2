package pg

import (
	"context"
	"runtime"
	"runtime/debug"
	"testing"
	"time"
	"weak"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/blocks"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/mesh"
)

// mappingOf returns a weak pointer to the object that keeps a founding rank's shared memory mapped in w.
func mappingOf(w *World, rank int) weak.Pointer[mesh.Peer] {
	return weak.Make(w.peers.get(fault.ID{Slot: rank, Inc: 1}).(*mesh.Peer))
}

// Whatever a group did last, it does not keep a lost rank's memory mapped while it is idle.
func TestIdleGroupKeepsNoLostRank(t *testing.T) {
	const victim = 2
	type use func(ctx context.Context, g *Group) (held any, err error)
	for name, c := range map[string]struct{ before, after use }{
		"a failed pair": {before: func(ctx context.Context, g *Group) (any, error) {
			if g.Rank() == victim {
				return nil, nil
			}
			return g.StartPair(ctx, &Exchange{Sizes: make([]int, 3), Fill: func(int, []byte) {}, Take: func([][]byte) error { return nil }})
		}, after: func(ctx context.Context, g *Group) (any, error) {
			_, _, err := g.Resume(ctx)
			return nil, err
		}},
		"a lent block": {before: func(ctx context.Context, g *Group) (any, error) {
			mem := g.comm.Blocks()
			b, err := mem.Alloc(blocks.Results, 64)
			if err != nil {
				return nil, err
			}
			p, err := epPort{g}.Start(ctx, &Exchange{Sizes: make([]int, 3), Fill: func(int, []byte) { mem.Lend(b) }, Take: func([][]byte) error { return nil }}, false)
			if err == nil {
				_, err = epPort{g}.Wait(ctx, p)
			}
			return b, err
		}},
		"a large sum and messages": {before: func(ctx context.Context, g *Group) (any, error) {
			x := make([]float32, 1<<19)
			if _, err := g.AllReduce(ctx, F32(x), F32(x), dtype.Sum); err != nil {
				return nil, err
			}
			if err := g.Send(ctx, F32(x), (g.Rank()+1)%3, 0); err != nil {
				return nil, err
			}
			return nil, g.Recv(ctx, F32(x), (g.Rank()+2)%3, 0)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			ws := worlds(t, 3, Config{ArenaBytes: 32 << 20, CMA: "always"})
			ctx := within(t, time.Minute)
			var gs [3]*Group
			var held [3]any
			all(t, ws, func(w *World) (err error) {
				gs[w.Rank()], err = w.Sub(ctx, nil, Options{Mode: Raise, Pairs: true})
				if err == nil {
					held[w.Rank()], err = c.before(ctx, gs[w.Rank()])
				}
				return err
			})
			mappings := []weak.Pointer[mesh.Peer]{mappingOf(ws[0], victim), mappingOf(ws[1], victim)}
			require.NoError(t, ws[victim].Close())
			for r, m := range mappings {
				require.Eventually(t, func() bool { return !gs[r].IsActive(victim) }, 30*time.Second, time.Millisecond)
				if c.after != nil {
					_, err := c.after(ctx, gs[r])
					require.NoError(t, err)
				}
				require.Eventually(t, func() bool {
					runtime.GC()
					return m.Value() == nil
				}, 30*time.Second, 20*time.Millisecond, "rank %d", r)
			}
			runtime.KeepAlive(&held)
		})
	}
}

// A lost rank's memory is unmapped even if it was still in use at the first garbage collection, and the program allocates nothing
// afterwards.
func TestLostRankIsUnmappedAfterLateRelease(t *testing.T) {
	long.Slow(t)
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	ws := worlds(t, 2, Config{ArenaBytes: 16 << 20})
	mapping, inUse := mappingOf(ws[0], 1), ws[0].comm.Current()
	sentinel := weak.Make(new([64]byte))
	require.NoError(t, ws[1].Close())
	require.Eventually(t, func() bool { return sentinel.Value() == nil }, 30*time.Second, 100*time.Millisecond)
	require.NotNil(t, mapping.Value())
	runtime.KeepAlive(inUse)
	require.Eventually(t, func() bool { return mapping.Value() == nil }, 30*time.Second, 100*time.Millisecond)
}

// A rank maps the memory of each peer on its host, even if their data travels over TCP.
func TestLostRankIsUnmappedWithoutSharedMemoryLinks(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	ws := worlds(t, 2, Config{ArenaBytes: 16 << 20, Links: "tcp"})
	mapping := mappingOf(ws[0], 1)
	require.True(t, mapping.Value().SameHost())
	require.NoError(t, ws[1].Close())
	require.Eventually(t, func() bool { return mapping.Value() == nil }, 30*time.Second, 100*time.Millisecond)
}
