package store_test

import (
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/master"
)

// backUp returns a copy of a directory that nobody is writing.
func backUp(t testing.TB, dir string) string {
	backup := t.TempDir()
	require.NoError(t, os.CopyFS(backup, os.DirFS(dir)))
	return backup
}

func stale(s info.Pool) bool { return s.Role == "stale" }

func TestOlderStateIsRefused(t *testing.T) {
	t.Parallel()
	for _, witness := range []string{"memory that was running", "memory that has joined since", "a disk that has restarted"} {
		t.Run(witness, func(t *testing.T) {
			t.Parallel()
			p := newPool(t, master.Config{})
			cfg := store.Config{Memory: mib, DiskDir: t.TempDir(), DiskBytes: 16 * mib}
			owner, c := p.client(cfg), p.client(store.Config{})
			put(t, c, "removed", 100, hard)
			put(t, c, "kept", 100, hard)
			p.await("both are on the disk", offloaded(2))
			require.NoError(t, owner.Close())
			if witness == "memory that was running" {
				p.client(store.Config{Memory: mib})
			}
			require.NoError(t, p.master.Close())
			newest, backup := p.cfg.Dir, backUp(t, p.cfg.Dir)
			p.start()
			require.ErrorIs(t, c.Remove(ctx, "removed", force), store.ErrNotFound) // leaves a tombstone that the backup lacks
			switch witness {
			case "memory that has joined since":
				p.client(store.Config{Memory: mib})
			case "a disk that has restarted":
				require.NoError(t, p.client(cfg).Close())
			default:
				put(t, c, "follows the revision", 100, hard)
			}

			p.cfg.Dir = backup
			for range 2 { // a restart does not make it acceptable
				p.restart()
				if witness == "a disk that has restarted" {
					refused := store.Config{Master: p.cfg.Listen, DiskDir: cfg.DiskDir, DiskBytes: cfg.DiskBytes, Timeout: time.Second, Log: quiet}
					eventually(t, "the disk has offered itself", func() bool {
						_, err := store.Open(ctx, refused)
						require.Error(t, err)
						return stale(p.master.Status())
					})
				}
				p.await("the master knows", stale)
				_, err := c.Get(ctx, "removed")
				require.ErrorIs(t, err, store.ErrUnavailable)
				require.ErrorContains(t, err, "Restart it with the newest copy")
				require.ErrorIs(t, c.Put(ctx, "k", []byte{1}, plain), store.ErrUnavailable)
				_, err = store.Open(ctx, store.Config{Master: p.cfg.Listen, Memory: mib, Timeout: time.Hour, Log: quiet})
				require.ErrorContains(t, err, "its state is an older copy")
			}

			p.cfg.Dir = newest
			p.restart()
			p.client(cfg)
			holds(t, c, "kept", value("kept", 100))
			lacks(t, c, "removed")
		})
	}
}

func TestOlderDiskIsRefused(t *testing.T) {
	t.Parallel()
	p := newPool(t, master.Config{})
	cfg := store.Config{Master: p.cfg.Listen, Memory: mib, DiskDir: t.TempDir(), DiskBytes: 16 * mib, Log: quiet}
	owner := p.client(cfg)
	put(t, owner, "replaced", 100, hard)
	p.await("it is on the disk", offloaded(1))
	require.NoError(t, owner.Close())
	older := cfg
	older.DiskDir = backUp(t, cfg.DiskDir)
	owner = p.client(cfg)
	require.NoError(t, owner.Upsert(ctx, "replaced", []byte("new"), hard))
	require.NoError(t, owner.Close())
	require.NoError(t, p.master.SetQuota(ctx, "follows the disk's revision into the journal", 1))
	for range 2 {
		_, err := store.Open(ctx, older)
		require.ErrorContains(t, err, older.DiskDir+" is an older copy")
		p.restart()
	}
	holds(t, p.client(cfg), "replaced", []byte("new"))
}
