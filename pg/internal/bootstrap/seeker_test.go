package bootstrap

import (
	"context"
	"errors"
	"log/slog"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg/internal/errs"
	"github.com/serry-project/serry/rendezvous"
)

// vanished provides links to hosts that neither answer nor refuse.
type vanished struct{ Links }

func (vanished) Addr() []byte { return []byte("self") }

func (vanished) Connect(ctx context.Context, _ []byte) (*mesh.Peer, error) {
	<-ctx.Done()
	return nil, syscall.EHOSTUNREACH
}

// lostWorld returns a world of two ranks whose hosts have vanished. The function seek looks for its members for up to a minute.
func lostWorld(t *testing.T) (st rendezvous.Store, seek func(rank int) error) {
	id, st := Identity{Size: 2, Capacity: 2}, rendezvous.NewMem()
	require.NoError(t, st.Set(t.Context(), worldKey, id.encode()))
	require.NoError(t, id.in(st).Set(t.Context(), rankKey(0), []byte("elsewhere")))
	return st, func(rank int) error {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		s := Seeker{Target: &Target{Identity: id, all: st, own: id.in(st)}, Links: vanished{}, Rank: rank}
		return s.Seek(ctx, nil)
	}
}

func TestSeekerWatchesTheRendezvous(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		st, seek := lostWorld(t)
		next := Identity{World: [16]byte{1}}
		time.AfterFunc(10*time.Second, func() { _ = st.Set(t.Context(), worldKey, next.encode()) })
		require.ErrorAs(t, seek(1), new(*Restart))

		st, seek = lostWorld(t)
		time.AfterFunc(10*time.Second, func() { _ = st.Close() })
		err := seek(1)
		require.ErrorIs(t, err, rendezvous.ErrClosed)
		require.ErrorIs(t, err, syscall.EHOSTUNREACH)
	})
}

func TestStatelessNeedsEveryRank(t *testing.T) {
	for _, stateless := range []string{"on", "off"} {
		t.Setenv("SERRY_STATELESS", stateless)
		synctest.Test(t, func(t *testing.T) {
			_, seek := lostWorld(t)
			require.ErrorIs(t, seek(0), context.DeadlineExceeded)
			require.ErrorIs(t, seek(1), context.DeadlineExceeded, "rank 0 waits no longer")

			other := make(chan error)
			go func() { other <- seek(0) }()
			err := errors.Join(seek(1), <-other)
			require.Equal(t, stateless == "on", errors.Is(err, errs.ErrAllGone), err)
		})
	}
}

// The members of the old world only seemed to be gone. They will never take part in the new world, so its founder must go back to theirs.
func TestPreviousWorldIsAlive(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	open := func(target *Target) *mesh.Mesh {
		m, err := mesh.Open(ctx, mesh.Config{World: target.World, Key: target.Keys()[0], Arena: 1 << 20, Status: func() []byte { return nil }})
		require.NoError(t, err)
		t.Cleanup(func() { _ = m.Close() })
		require.NoError(t, m.Start(idle{}))
		return m
	}
	log, store := slog.New(slog.DiscardHandler), rendezvous.NewMem()
	finder := NewFinder(Config{Rank: 1, Size: 2, Capacity: 2, Store: store, Log: log})
	old, err := finder.Find(ctx, nil)
	require.NoError(t, err)
	require.NoError(t, Register(ctx, store, &old.Identity, 0, open(old).Addr(), log))

	next, err := finder.Find(ctx, old.encode())
	require.NoError(t, err)
	require.True(t, next.Founds)
	f := Founder{Target: next, Links: open(next), Rank: 1, Log: log}
	_, err = f.Gather(ctx)
	require.ErrorAs(t, err, new(*Restart))
	found, err := finder.Find(ctx, nil)
	require.NoError(t, err)
	require.Equal(t, old.World, found.World)
	require.False(t, found.Founds)
}

// idle is the handler of a mesh without peers.
type idle struct{ mesh.Handler }

func (idle) Tick(now time.Duration) time.Duration { return now + time.Hour }
