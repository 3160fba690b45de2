package telemetry

import (
	"bytes"
	"log/slog"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/pg/internal/flight"
)

// A dump that never ends blocks neither a caller nor later dumps.
func TestDumpHangs(t *testing.T) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		var r Recorder
		r.Start(RecorderConfig{Flight: flight.Config{Entries: 1}, DumpDir: dir, Log: slog.New(slog.NewTextHandler(&log, nil)), Guard: func() {}})
		hangs := make(chan struct{})
		r.writing.Store(&hangs)
		begin := time.Now()
		r.Dump(2, true, 0)
		r.Wait()
		require.Equal(t, dumpWait, time.Since(begin))
		<-*r.writing.Load()
		require.Equal(t, dumpEvery, time.Since(begin))
		require.Contains(t, log.String(), "check the disk")
		r.Dump(3, true, 0)
		<-*r.writing.Load()
		require.Equal(t, dumpEvery, time.Since(begin))
		made, err := os.ReadDir(dir)
		require.NoError(t, err)
		require.Len(t, made, 1)
		require.Equal(t, "world-00000000.epoch-3", made[0].Name())
	})
}
