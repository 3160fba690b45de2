package bootstrap

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg/internal/errs"
	"github.com/serry-project/serry/rendezvous"
)

// If different founders have met different processes for one rank, only one of those processes gets into the first view.
func TestFoundedOnce(t *testing.T) {
	st, err := rendezvous.Open(context.Background(), fmt.Sprintf("mem://%s-%d", t.Name(), time.Now().UnixNano()))
	require.NoError(t, err)
	ctx := t.Context()
	w := &Founder{Rank: 1, Target: &Target{own: st}}
	ms := func(nonces ...byte) (ms []fault.Member) {
		for _, n := range nonces {
			ms = append(ms, fault.Member{Nonce: [16]byte{n}})
		}
		return ms
	}
	require.NoError(t, w.commitFirstView(ctx, ms(1, 2, 3)))
	require.NoError(t, w.commitFirstView(ctx, ms(1, 2, 3)))
	var e *Restart
	require.ErrorAs(t, w.commitFirstView(ctx, ms(9, 2, 3)), &e)
	require.ErrorContains(t, w.commitFirstView(ctx, ms(1, 2, 4)), "started with another process as rank 2")
}

// A replacement never proposes a world, even at an empty rendezvous.
func TestReplacementNeverProposesAWorld(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := NewFinder(Config{Rejoin: true, Size: 3, Store: rendezvous.NewMem(), Log: slog.New(slog.DiscardHandler)})
		begin := time.Now()
		_, err := f.Find(t.Context(), nil)
		require.ErrorIs(t, err, errs.ErrAllGone)
		require.ErrorContains(t, err, "start all ranks again, without SERRY_REJOIN")
		require.Equal(t, registrationWait, time.Since(begin))
	})
}

// stoppedStore is a rendezvous whose server has stopped after the handshake.
type stoppedStore struct{ rendezvous.Store }

func (stoppedStore) CompareAndSet(ctx context.Context, _ string, _, _ []byte) ([]byte, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func TestSlowLookupIsLogged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		ctx, cancel := context.WithTimeout(t.Context(), 2*warnEvery+time.Second)
		defer cancel()
		_, err := NewFinder(Config{Size: 3, Store: stoppedStore{}, Log: slog.New(slog.NewTextHandler(&out, nil))}).Find(ctx, nil)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, 2, strings.Count(out.String(), "still looking up the world"))
	})
}

// A founder notices a restart of the rendezvous even if its client does not, and starts over, because later ranks find only the next world.
func TestForgottenFounding(t *testing.T) {
	m, err := mesh.Open(context.Background(), mesh.Config{Arena: 1 << 20})
	require.NoError(t, err)
	defer m.Close()
	synctest.Test(t, func(t *testing.T) {
		id, st := Identity{Size: 2, Capacity: 2}, rendezvous.NewMem()
		f := Founder{Target: &Target{Identity: id, all: st, own: id.in(st)}, Links: m, Rank: 1, Log: slog.New(slog.DiscardHandler)}
		require.NoError(t, st.Set(t.Context(), worldKey, id.encode()))
		const known = 10 * time.Second
		time.AfterFunc(known, func() { _ = st.Set(context.Background(), worldKey, nil) })
		begin := time.Now()
		_, err := f.Gather(t.Context())
		require.ErrorAs(t, err, new(*Restart))
		require.GreaterOrEqual(t, time.Since(begin), known)
		require.LessOrEqual(t, time.Since(begin), known+worldCheckInterval)
	})
}

// A nonce can be any bytes. One that happens to begin like closedMark must not close the world.
func TestFoundersOfAnyNonce(t *testing.T) {
	for _, first := range []string{closedMark, runsMark, foundersMark} {
		st, err := rendezvous.Open(t.Context(), "mem://"+t.Name()+fmt.Sprintf("%x", first))
		require.NoError(t, err)
		ms := make([]fault.Member, 2)
		ms[0].Nonce[0], ms[1].Nonce[0] = first[0], 7
		w := &Founder{Target: &Target{own: st}}
		require.NoError(t, w.commitFirstView(t.Context(), ms))
		require.NoError(t, w.commitFirstView(t.Context(), ms))
		b, err := st.Get(t.Context(), foundedKey)
		require.NoError(t, err)
		require.NoError(t, closedError(b))
		ms[1].Nonce[0] = 8
		require.ErrorContains(t, w.commitFirstView(t.Context(), ms), "with another process as rank 1")
	}
}

// A waiting joiner keeps the members' addresses when a restart of the rendezvous loses them.
func TestAddressesOutliveTheRendezvous(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	srv, err := rendezvous.Listen(ctx, "127.0.0.1:0", nil)
	require.NoError(t, err)
	st, err := rendezvous.Open(ctx, srv.URL())
	require.NoError(t, err)
	defer st.Close()
	require.NoError(t, st.Set(ctx, rankKey(1), []byte("here")))
	addrs := make([][]byte, 2)
	lookUp(ctx, st, addrs)
	require.NoError(t, srv.Close())
	srv, err = rendezvous.Listen(ctx, srv.Addr(), nil)
	require.NoError(t, err)
	defer srv.Close()
	lookUp(ctx, st, addrs)
	require.Equal(t, [][]byte{nil, []byte("here")}, addrs)
	_, err = st.Get(ctx, rankKey(1))
	require.ErrorIs(t, err, rendezvous.ErrRestarted)
}
