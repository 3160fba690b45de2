package pg

import (
	"context"
	"testing"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/testing/long"

	"github.com/stretchr/testify/require"
)

// Start waits for the progress lock only until the timeout or the end of the world, and has then issued nothing.
func TestStartWaitsForProgressLock(t *testing.T) {
	long.Slow(t)
	ws := worlds(t, 2, Config{Options: Options{Timeout: 500 * time.Millisecond}})
	ctx := within(t, 30*time.Second)
	g := ws[0].Group
	call := &collectives.Call{Kind: collectives.Barrier}
	require.True(t, g.driver.lock.tryLock()) // imitate a call that never releases the lock
	begin := time.Now()
	_, err := g.Start(call)
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.ErrorContains(t, err, "serry: nothing was issued: another call has blocked group 1 for 500ms")
	require.Less(t, time.Since(begin), 5*time.Second)
	require.Zero(t, g.driver.pipe.queue.lastSeq())

	started := make(chan error, 1)
	go func() { // this Start waits, and succeeds once the lock is released
		w, err := g.Start(call)
		if err == nil {
			_, err = w.Wait(ctx)
		}
		started <- err
	}()
	time.Sleep(20 * time.Millisecond)
	g.driver.release()
	_, err = ws[1].Barrier(ctx)
	require.NoError(t, err)
	require.NoError(t, <-started)

	require.True(t, g.driver.lock.tryLock())
	go func() { _, err := g.Start(call); started <- err }()
	time.Sleep(20 * time.Millisecond)
	require.NoError(t, ws[0].Close())
	require.ErrorIs(t, <-started, ErrClosed)
	g.driver.release()
}
