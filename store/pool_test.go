package store_test

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"log/slog"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

const (
	kib = 1 << 10
	mib = 1 << 20

	patience = time.Minute
)

var (
	ctx   = context.Background()
	quiet = slog.New(slog.DiscardHandler)
	plain = store.PutOptions{}
	hard  = store.PutOptions{Pin: info.HardPin}
	force = store.RemoveOptions{}
)

func TestMain(m *testing.M) {
	harness.Main(m, map[string]harness.Program{"client": runClient, "master": runMaster, "workload": runWorkload})
}

// pool is a master in this process that can be restarted.
type pool struct {
	t      testing.TB
	cfg    master.Config
	master *master.Master
}

func newPool(t testing.TB, cfg master.Config) *pool {
	cfg.Log, cfg.Dir = quiet, t.TempDir()
	p := &pool{t: t, cfg: cfg}
	p.start()
	p.cfg.Listen = p.master.Addr()
	t.Cleanup(func() { require.NoError(t, p.master.Close()) })
	return p
}

func (p *pool) start() {
	var err error
	// Another process may hold the port for a moment, as the source of a connection.
	for deadline := time.Now().Add(patience); ; time.Sleep(50 * time.Millisecond) {
		p.master, err = master.Start(ctx, p.cfg)
		if err == nil || p.cfg.Listen == "" || time.Now().After(deadline) {
			break
		}
	}
	require.NoError(p.t, err)
}

func (p *pool) restart() {
	require.NoError(p.t, p.master.Close())
	p.start()
}

func (p *pool) client(cfg store.Config) *store.Client {
	p.t.Helper()
	cfg.Master = p.cfg.Listen
	return open(p.t, cfg)
}

func open(t testing.TB, cfg store.Config) *store.Client {
	t.Helper()
	cfg.Log = quiet
	c, err := store.Open(ctx, cfg)
	require.NoError(t, err)
	t.Cleanup(func() {
		if err := c.Close(); !errors.Is(err, store.ErrPinsLost) { // the pool ends with the test
			require.NoError(t, err)
		}
	})
	return c
}

func (p *pool) await(what string, is func(info.Pool) bool) {
	p.t.Helper()
	eventually(p.t, what, func() bool { return is(p.master.Status()) })
}

func eventually(t testing.TB, what string, is func() bool) {
	t.Helper()
	for deadline := time.Now().Add(patience); !is(); time.Sleep(5 * time.Millisecond) {
		require.True(t, time.Now().Before(deadline), "waited in vain until %s", what)
	}
}

// settled says that so many segments are in use, and no other is known.
func settled(segments int) func(info.Pool) bool {
	return func(s info.Pool) bool {
		for _, x := range s.Segments {
			if x.State != "ok" {
				return false
			}
		}
		return s.Role == "leader" && len(s.Segments) == segments
	}
}

// replicated says that no put has left out an owner that was slow.
func replicated(s info.Pool) bool { return s.UnderReplicated == 0 }

func used(s info.Pool) (bytes int64) {
	for _, x := range s.Segments {
		bytes += x.Used
	}
	return bytes
}

// value returns bytes that depend on a name.
func value(name string, size int) []byte {
	h := fnv.New128()
	_, _ = io.WriteString(h, name)
	b := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte(append(h.Sum(nil), h.Sum(nil)...))).Read(b)
	return b
}

func name(i int) string { return fmt.Sprint("key-", i) }

func put(t testing.TB, c *store.Client, key string, size int, o store.PutOptions) {
	t.Helper()
	require.NoError(t, c.Put(ctx, key, value(key, size), o))
}

func holds(t testing.TB, c *store.Client, key string, want []byte) {
	t.Helper()
	got, err := c.Get(ctx, key)
	require.NoError(t, err)
	require.True(t, string(want) == string(got), "%q has %d other bytes", key, len(got))
}

func lacks(t testing.TB, c *store.Client, key string) {
	t.Helper()
	_, err := c.Get(ctx, key)
	require.ErrorIs(t, err, store.ErrNotFound, key)
}

// has does not count as a use.
func has(t testing.TB, c *store.Client, key string) bool {
	t.Helper()
	items := []store.Item{{Key: key}}
	require.NoError(t, c.ProbeBatch(ctx, items))
	return items[0].Err == nil
}

// places returns where the copies of a key are.
func places(t testing.TB, c *store.Client, key string) (names []string) {
	t.Helper()
	x, err := c.Stat(ctx, key)
	require.NoError(t, err)
	for _, at := range x.Copies {
		if at.Disk {
			at.Segment += " disk"
		}
		names = append(names, at.Segment)
	}
	return names
}
