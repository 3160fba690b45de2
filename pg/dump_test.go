package pg

import (
	"bytes"
	"log/slog"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/flight"
)

type stillGround struct{ Ground }

func (stillGround) Now() time.Duration { return 0 }

// TestDumpHangs: a dump that never ends keeps neither a caller nor the dumps after it.
func TestDumpHangs(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		w := &World{cfg: Config{DumpDir: dir}, ground: stillGround{}, log: slog.New(slog.NewTextHandler(&log, nil))}
		w.watch.recorder = flight.New(flight.Config{Entries: 1})
		hangs := make(chan struct{})
		w.watch.dumps.now.Store(&hangs)
		begin := time.Now()
		w.dump(2, true)
		w.watch.dumps.wait()
		require.Equal(t, dumpWait, time.Since(begin))
		<-*w.watch.dumps.now.Load()
		require.Equal(t, dumpEvery, time.Since(begin))
		require.Contains(t, log.String(), "check the disk")
		w.dump(3, true)
		<-*w.watch.dumps.now.Load()
		require.Equal(t, dumpEvery, time.Since(begin))
		made, err := os.ReadDir(dir)
		require.NoError(t, err)
		require.Len(t, made, 1)
		require.Equal(t, "world-00000000.epoch-3", made[0].Name())
	})
}
