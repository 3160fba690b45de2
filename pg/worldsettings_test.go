package pg

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/pg/internal/bootstrap"
	"github.com/serry-project/serry/rendezvous"
)

// If a founder's or joiner's settings differ from the world's, the error names the setting and the rank that chose it. A joiner without
// explicit settings inherits the world's.
func TestTermsDiffer(t *testing.T) {
	st, err := rendezvous.Open(context.Background(), fmt.Sprintf("mem://%s-%d", t.Name(), time.Now().UnixNano()))
	require.NoError(t, err)
	ctx := within(t, 60*time.Second)
	registers()
	world := Config{Size: 2, Capacity: 3, Retain: 4096, Witness: "test://me:secret@here", Options: Options{Depth: 2, SlotBytes: 16 << 10, Mode: Raise, Timeout: 20 * time.Second}}
	ws := make([]*World, 3)
	// begin starts rank 1 first, so that its settings apply.
	begin := func(st rendezvous.Store) chan error {
		others := make(chan error, 1)
		go func() {
			cfg := world
			cfg.Rank, cfg.Store = 1, st
			var err error
			ws[1], err = Join(ctx, cfg)
			others <- err
		}()
		_, err := rendezvous.Prefix(st, "serry/world").Get(ctx, "world")
		require.NoError(t, err)
		return others
	}
	join := func(st rendezvous.Store, r int, cfg Config) (*World, error) {
		cfg.Rank, cfg.Store = r, st
		return Join(ctx, cfg)
	}
	for i, c := range []struct {
		change func(*Config)
		want   string
	}{
		{func(c *Config) { c.Options.Depth = 0 }, "SERRY_DEPTH (Config.Options.Depth) is 4 here, on rank 0, but 2 in the world that rank 1 started: use the same on all ranks"},
		{func(c *Config) { c.Retain = 0 }, "SERRY_RETAIN_BYTES (Config.Retain) is 65536 here, on rank 0, but 4096 in the world that rank 1 started"},
		{func(c *Config) { c.Retain = -1 }, "SERRY_RETAIN_BYTES (Config.Retain) is -1 here, on rank 0, but 4096 in"},
		{func(c *Config) { c.Witness = "test://elsewhere" }, "SERRY_WITNESS (Config.Witness) is test://elsewhere here, on rank 0, but test://here in the world that rank 1 started"},
		{func(c *Config) { c.Witness = "" }, "SERRY_WITNESS (Config.Witness) is not set here, on rank 0, but test://here in the world that rank 1 started"},
		{func(c *Config) { c.Options.SlotBytes = 32 << 10 }, "Config.Options.SlotBytes is 32768 here, on rank 0, but 16384 in"},
		{func(c *Config) { c.Options.KeepMessages = true }, "Config.Options.KeepMessages is true here, on rank 0, but false in"},
		{func(c *Config) { c.Options.Mode = Continue }, "Config.Options.Mode is continue here, on rank 0, but raise in"},
		{func(c *Config) { c.Options.Pairs = true }, "Config.Options.Pairs is true here, on rank 0, but false in"},
		{func(c *Config) { c.Options.ManualResume = true }, "Config.Options.ManualResume is true here, on rank 0, but false in"},
		{func(c *Config) { c.Size = 3 }, "this rank has world size 3 (capacity 3), but the others have 2 (capacity 3): use the same on all ranks"},
		{func(c *Config) { c.ArenaBytes = 64 << 10 }, "the world's slots need 114688 bytes, but shared memory is capped at 65536: raise SERRY_SHM_BYTES or use smaller slots"},
		{func(c *Config) { c.ArenaBytes = -1 }, "Config.ArenaBytes is -1: it cannot be negative"},
		{func(c *Config) { c.HeartbeatLimit = -1 }, "Config.HeartbeatLimit is -1ns: it cannot be negative"},
		{func(c *Config) { c.HeartbeatEvery = -1 }, "Config.HeartbeatEvery is -1ns: it cannot be negative"},
		{func(c *Config) { c.Options.Timeout = -1 }, "Config.Options.Timeout is -1ns: it cannot be negative"},
		{func(c *Config) { c.Options.SlotBytes = -1 }, "Config.Options.SlotBytes is -1: it cannot be negative"},
		{func(c *Config) { c.Options.SlotBytes = 1 << 62 }, "Config.Options.SlotBytes is 4611686018427387904: the limit is 1099511627776"},
		{func(c *Config) { c.Options.Depth = -1 }, "Config.Options.Depth is -1: it cannot be negative"},
		{func(c *Config) { c.Options.Depth = 1 << 32 }, "Config.Options.Depth is 4294967296: the limit is 1024"},
		{func(c *Config) { c.Options.Mode = 9 }, "Config.Options.Mode is 9"},
		{func(c *Config) { c.Links = "shm" }, `Config.Links is "shm": want auto, tcp or rdma`},
	} {
		st, err := rendezvous.Open(ctx, fmt.Sprintf("mem://%s-%d-%d", t.Name(), i, time.Now().UnixNano()))
		require.NoError(t, err)
		others := begin(st)
		cfg := world
		c.change(&cfg)
		_, err = join(st, 0, cfg)
		require.ErrorAs(t, err, new(*JoinError))
		require.ErrorContains(t, err, c.want)
		select { // the ranks that wait for the misconfigured one fail at once too
		case err = <-others:
			require.ErrorContains(t, err, "rank 0 does not take part: "+c.want)
		case <-time.After(5 * time.Second):
			t.Fatal("rank 1 waits for rank 0, which does not come")
		}
	}
	others := begin(st)
	cfg := world
	cfg.NoChecksum = true // this setting may differ between ranks
	ws[0], err = join(st, 0, cfg)
	require.NoError(t, err)
	require.NoError(t, <-others)
	defer ws[0].Close()
	defer ws[1].Close()

	_, err = join(st, -1, Config{Rejoin: true, Options: Options{Depth: 3}})
	require.ErrorContains(t, err, "SERRY_DEPTH (Config.Options.Depth) is 3 here, on rank -1, but 2 in the world that rank 1 started")
	_, err = Join(ctx, Config{Rank: -1, Rejoin: true, Peers: []string{ws[0].Invite()}, Retain: 5})
	require.ErrorContains(t, err, "SERRY_RETAIN_BYTES (Config.Retain) is 5 here")
	_, err = Join(ctx, Config{Rank: -1, Rejoin: true, Peers: []string{ws[0].Invite()}, Witness: "test://elsewhere"})
	require.ErrorContains(t, err, "SERRY_WITNESS (Config.Witness) is test://elsewhere here, on rank -1, but test://here in the world that rank 1 started")
	rejoined(t, ctx, ws, 2, Config{Options: Options{Depth: 2}})
	require.Equal(t, "test://here", ws[2].proc.cfg.Witness)
	require.Equal(t, ws[0].Options(), ws[2].Options())
	require.Equal(t, 4096, ws[2].proc.cfg.Retain)
}

// With different options no group is created, and both ranks get an error.
func TestSubOptionsDiffer(t *testing.T) {
	ws := worlds(t, 2, Config{})
	ctx := within(t, 30*time.Second)
	for _, o := range []Options{{Mode: Raise}, {KeepMessages: true}, {SlotBytes: 8 << 10}, {Depth: 2}, {Pairs: true}, {ManualResume: true}} {
		for r, err := range onAll(ws, func(w *World) error {
			opts := Options{}
			if w.Rank() == 1 {
				opts = o
			}
			g, err := w.Sub(ctx, nil, opts)
			require.Nil(t, g)
			return err
		}) {
			require.ErrorIs(t, err, ErrMismatch)
			require.ErrorContains(t, err, fmt.Sprintf("rank %d creates the group with other ranks or Options than rank %d", 1-r, r))
		}
		require.Len(t, ws[0].Groups(), 1)
	}
	all(t, ws, func(w *World) error { _, err := w.Barrier(ctx); return err })
}

// A rank that has joined is restarted when it fails, even if an earlier Join told the launcher not to restart it.
func TestNotInVain(t *testing.T) {
	ctx := within(t, 30*time.Second)
	st, err := rendezvous.Open(ctx, fmt.Sprintf("mem://%s-%d", t.Name(), time.Now().UnixNano()))
	require.NoError(t, err)
	tellLauncher(&Config{Store: st}, &bootstrap.Mismatch{})
	said, err := st.Get(ctx, "in-vain/0")
	require.NoError(t, err)
	require.Equal(t, "yes", string(said))
	registered := make(chan error, 1)
	w, err := Join(ctx, Config{Size: 1, Store: st, Keep: func(ctx context.Context, register func(context.Context, rendezvous.Store) error) {
		registered <- register(ctx, st)
	}})
	require.NoError(t, err)
	defer w.Close()
	require.NoError(t, <-registered) // wait for the registration, which Close would cancel
	require.Eventually(t, func() bool {
		said, err = st.Get(ctx, "in-vain/0")
		return err == nil && string(said) == "no"
	}, 10*time.Second, time.Millisecond)
}
