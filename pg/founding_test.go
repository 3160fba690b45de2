package pg

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg/internal/bootstrap"
	"github.com/serry-project/serry/rendezvous"
)

// A rank that dies before the founding, and is restarted as a replacement, takes part in founding the world.
func TestFounderRestarts(t *testing.T) {
	long.Slow(t)
	links(t, func(t *testing.T, cfg Config) {
		for _, dead := range []int{0, 1, 2} {
			for _, late := range []bool{false, true} { // if late is set, the other ranks start before the restart, and wait for it
				t.Run(fmt.Sprint(dead, late), func(t *testing.T) {
					t.Parallel()
					st, err := rendezvous.Open(context.Background(), fmt.Sprintf("mem://%s-%d", t.Name(), time.Now().UnixNano()))
					require.NoError(t, err)
					ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
					defer cancel()
					join := func(ctx context.Context, r int, again bool) (*World, error) {
						c := cfg
						c.Rank, c.Size, c.Store, c.Rejoin = r, 3, st, again
						return Join(ctx, c)
					}
					life, crash := context.WithCancel(ctx)
					first := make(chan error, 1)
					go func() { _, err := join(life, dead, false); first <- err }()
					claimed(t, ctx, st, dead)
					crash()
					require.Error(t, <-first)

					ws := make([]*World, 3)
					t.Cleanup(func() {
						for _, w := range ws {
							if w != nil {
								_ = w.Close()
							}
						}
					})
					var eg errgroup.Group
					for r := range ws {
						eg.Go(func() (err error) {
							if r == dead && late {
								time.Sleep(300 * time.Millisecond)
							}
							ws[r], err = join(ctx, r, r == dead)
							return err
						})
					}
					require.NoError(t, eg.Wait())
					all(t, ws, func(w *World) error {
						out := make([]float32, 1)
						_, err := w.AllReduce(ctx, F32(out), F32([]float32{1}), dtype.Sum)
						if err == nil && (out[0] != 3 || w.Epoch() != 1) {
							err = fmt.Errorf("%v in epoch %d", out, w.Epoch())
						}
						return err
					})
				})
			}
		}
	})
}

// identityAt waits for a world at the rendezvous, and returns its identity and its part of the store.
func identityAt(t *testing.T, ctx context.Context, st rendezvous.Store) (bootstrap.Identity, rendezvous.Store) {
	t.Helper()
	found, err := bootstrap.NewFinder(bootstrap.Config{Name: "world", Store: st, Rejoin: true, Log: slog.Default()}).Find(ctx, nil)
	require.NoError(t, err)
	return found.Identity, rendezvous.Prefix(st, fmt.Sprintf("serry/world/%x", found.World))
}

func rankKey(rank int) string { return fmt.Sprint("rank/", rank) }

// claimed waits until a founder has stored its address, and returns the part of the store that belongs to its world.
func claimed(t *testing.T, ctx context.Context, st rendezvous.Store, rank int) rendezvous.Store {
	t.Helper()
	_, own := identityAt(t, ctx, st)
	_, err := own.Get(ctx, rankKey(rank))
	require.NoError(t, err)
	return own
}

// deaf is a process that accepts links and does nothing else.
type deaf struct{}

func (deaf) Frame(*mesh.Peer, *device.Frame)  {}
func (deaf) Died(*mesh.Peer)                  {}
func (deaf) Silent(*mesh.Peer)                {}
func (deaf) Heard(*mesh.Peer)                 {}
func (deaf) Linked(*mesh.Peer)                {}
func (deaf) Tick(time.Duration) time.Duration { return 0 }

// Rank 0 has founded the world, and rank 2 dies before rank 1 has a link to it. Each has its own host, so if rank 1 gave up, rank 0
// would lose its quorum.
func TestDeathAfterFounding(t *testing.T) {
	st, err := rendezvous.Open(context.Background(), fmt.Sprintf("mem://%s-%d", t.Name(), time.Now().UnixNano()))
	require.NoError(t, err)
	ctx := within(t, 30*time.Second)
	ws := make([]*World, 2)
	var eg errgroup.Group
	for r := range ws {
		eg.Go(func() (err error) {
			ws[r], err = Join(ctx, Config{Rank: r, Size: 3, Store: st, SocketDir: t.TempDir()})
			return err
		})
	}
	own := claimed(t, ctx, st, 0)
	id, _ := identityAt(t, ctx, st)
	dies, err := mesh.Open(ctx, mesh.Config{World: id.World, Key: id.Keys()[0], Name: "rank 2", SocketDir: t.TempDir()})
	require.NoError(t, err)
	require.NoError(t, dies.Start(deaf{}))
	require.NoError(t, own.Set(ctx, rankKey(2), dies.Addr()))
	zero, err := own.Get(ctx, rankKey(0))
	require.NoError(t, err)
	_, err = dies.Connect(ctx, zero)
	require.NoError(t, err)
	_, err = own.Get(ctx, "founded")
	require.NoError(t, err)
	require.NoError(t, dies.Close())

	require.NoError(t, eg.Wait())
	defer ws[0].Close()
	defer ws[1].Close()
	all(t, ws, func(w *World) error {
		out := make([]float32, 1)
		_, err := w.AllReduce(ctx, F32(out), F32([]float32{1}), dtype.Sum)
		if err == nil && out[0] != 2 {
			err = fmt.Errorf("%v in epoch %d", out, w.Epoch())
		}
		return err
	})
}

// dyingStore is a store that fails when rank 2 is looked up.
type dyingStore struct{ rendezvous.Store }

func (d dyingStore) Get(ctx context.Context, key string) ([]byte, error) {
	if strings.HasSuffix(key, rankKey(2)) {
		return nil, errors.New("connection refused")
	}
	return d.Store.Get(ctx, key)
}

// The error names the store's failure and the rank that this one was waiting for. It must not say that this rank is missing.
func TestStoreDiesDuringJoin(t *testing.T) {
	st, err := rendezvous.Open(context.Background(), "mem://"+t.Name())
	require.NoError(t, err)
	ctx := within(t, 20*time.Second)
	var eg errgroup.Group
	for r := range 2 {
		eg.Go(func() error {
			_, err := Join(ctx, Config{Rank: r, Size: 3, Store: dyingStore{st}})
			if want := fmt.Sprintf("rank %d cannot join: waiting for rank 2 of 3: the rendezvous store failed: ", r); err == nil || !strings.Contains(err.Error(), want) {
				return fmt.Errorf("want %q, got %w", want, err)
			}
			return nil
		})
	}
	require.NoError(t, eg.Wait())
}
