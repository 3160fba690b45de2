package owner_test

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/disk"
	"github.com/serry-project/serry/store/internal/mover"
	"github.com/serry-project/serry/store/internal/owner"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/session"
	"github.com/serry-project/serry/store/master"
	"github.com/serry-project/serry/transfer"
)

var quiet = slog.New(slog.DiscardHandler)

// start returns an owner with a segment of memory and a disk, both mounted.
func start(t *testing.T, m *master.Master) (o *owner.Owner, memory, ssd *owner.Segment) {
	engine, err := transfer.Open(t.Context(), transfer.Config{Listen: []string{"127.0.0.1:0"}, Log: quiet})
	require.NoError(t, err)
	cfg := protocol.Channel(keyfile.Secret{}, nil)
	cfg.BySession = true
	channel, err := peernet.Of(engine.Endpoint()).OpenChannel(cfg)
	require.NoError(t, err)
	locator, err := session.NewLocator(m.Addr(), "", "")
	require.NoError(t, err)
	o = owner.New(owner.Config{Engine: engine, Channel: channel, Name: "owner", Log: quiet})
	link := session.Start(session.Config{
		Locator: locator, Channel: channel, Tenant: "t", Name: "owner", Log: quiet, Home: &mover.Home{Engine: engine, Channel: channel, Stager: o},
	})
	o.Start(link)
	t.Cleanup(func() {
		require.NoError(t, o.Close())
		link.Close()
		_, _ = channel.Close(), engine.Close()
	})
	dir := t.TempDir()
	volume, err := disk.Open(dir, 16<<20, quiet)
	require.NoError(t, err)
	memory, err = o.AddMemory(make([]byte, 1<<20))
	require.NoError(t, err)
	ssd, err = o.AddDisk(volume, dir)
	require.NoError(t, err)
	for _, s := range []*owner.Segment{memory, ssd} {
		require.NoError(t, o.AwaitMount(t.Context(), time.Now().Add(time.Minute), s))
	}
	return o, memory, ssd
}

func TestHungDiskHoldsUpNothingElse(t *testing.T) {
	ctx := t.Context()
	m, err := master.Start(ctx, master.Config{Log: quiet})
	require.NoError(t, err)
	t.Cleanup(func() { _ = m.Close() })
	await := func(onDisk bool, state string, copies int64) {
		t.Helper()
		require.Eventually(t, func() bool {
			return slices.ContainsFunc(m.Status().Segments, func(s info.Segment) bool { return s.Disk == onDisk && s.State == state && s.Copies == copies })
		}, time.Minute, time.Millisecond)
	}
	o, memory, ssd := start(t, m)
	c, err := store.Open(ctx, store.Config{Master: m.Addr(), Log: quiet})
	require.NoError(t, err)
	defer c.Close()
	for _, key := range []string{"kept", "removed"} {
		require.NoError(t, c.Put(ctx, key, []byte(key), store.PutOptions{}))
	}
	await(true, "ok", 2)

	resume := sync.OnceFunc(ssd.Hang())
	defer resume()
	require.NoError(t, c.Put(ctx, "unwritten", []byte("x"), store.PutOptions{}))
	for _, key := range []string{"removed", "unwritten"} {
		require.NoError(t, c.Remove(ctx, key, store.RemoveOptions{}))
	}
	await(true, "slow", 1)
	require.NoError(t, c.Put(ctx, "pinned", []byte("x"), store.PutOptions{Pin: info.HardPin})) // its owner must confirm it
	await(false, "ok", 2)
	soon, cancel := context.WithTimeout(ctx, 10*time.Millisecond)
	defer cancel()
	_, err = o.Stage(soon, protocol.StageRequest{Segment: ssd.ID()})
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.NoError(t, o.Remove(memory))

	resume()
	await(true, "ok", 1)
	got, err := c.Get(ctx, "kept")
	require.NoError(t, err)
	require.Equal(t, "kept", string(got))
	_, err = c.Get(ctx, "removed")
	require.ErrorIs(t, err, store.ErrNotFound)
}
