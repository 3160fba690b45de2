package pg

import (
	"context"
	"log/slog"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/observe/status/probe"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
)

// evictLate has the other ranks evict one that does not arrive.
func evictLate(ctx context.Context, t *testing.T, ws []*World, rank int) {
	t.Helper()
	all(t, ws, func(w *World) error {
		if w.Rank() == rank {
			return nil
		}
		_, err := w.Do(ctx, barrier())
		return err
	})
	require.Eventually(t, func() bool { return ws[rank].proc.overErr() != nil }, time.Minute, time.Millisecond)
}

// A program may learn of its eviction from any call, or from its events.
func TestEvictionIsUnreportedUntilTheProgramIsTold(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	for name, call := range map[string]func(context.Context, *World){
		"collective": func(ctx context.Context, w *World) { _, _ = w.Barrier(ctx) },
		"boundary":   func(ctx context.Context, w *World) { _, _ = w.Boundary(ctx, nil) },
		"message":    func(ctx context.Context, w *World) { _ = w.Recv(ctx, U8([]byte{0}), 0, 0) },
		"event":      func(_ context.Context, w *World) { <-w.Events() },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ws, ctx := worlds(t, 2, Config{Options: Options{Timeout: 50 * time.Millisecond}}), within(t, time.Minute)
			evictLate(ctx, t, ws, 1)
			card := &ws[1].proc.obs.card
			require.True(t, card.IsUnreported())
			call(ctx, ws[1])
			require.Eventually(t, func() bool { return !card.IsUnreported() }, time.Minute, time.Millisecond)
		})
	}
}

// Only an evicted process is left of a world. A joiner must not wait for it.
func TestEvictedProcessTakesNoJoiners(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	ws, ctx := worlds(t, 2, Config{Options: Options{Timeout: 50 * time.Millisecond}}), within(t, time.Minute)
	evictLate(ctx, t, ws, 1)
	require.NoError(t, ws[0].Close())
	_, err := Join(ctx, Config{Rejoin: true, Peers: []string{ws[1].Invite()}})
	require.ErrorIs(t, err, ErrAllGone)
	require.ErrorContains(t, err, "no longer a member")
}

// lineWriter passes each line of a log to a function.
type lineWriter func(string)

func (f lineWriter) Write(b []byte) (int, error) { f(string(b)); return len(b), nil }

func TestRepeatedEvictionsDelayTheAdmission(t *testing.T) {
	t.Parallel()
	ws, ctx := worlds(t, 2, Config{HeartbeatLimit: time.Minute, Options: Options{Timeout: 50 * time.Millisecond}}), within(t, time.Minute)
	w := ws[0]
	w.proc.agent.Do(func() { w.backoff.Lost(1, fault.CauseLate, w.proc.ground.Now()) })
	evictLate(ctx, t, ws, 1)
	require.NoError(t, ws[1].Close())

	asking, stop := context.WithCancel(ctx)
	defer stop()
	log := slog.New(slog.NewTextHandler(lineWriter(func(line string) {
		if strings.Contains(line, "rank 1 was evicted 2 times in a row") {
			stop()
		}
	}), nil))
	_, err := Join(asking, Config{Rank: 1, Rejoin: true, Peers: []string{w.Invite()}, Log: log})
	require.ErrorIs(t, err, context.Canceled)
	require.Zero(t, w.Newcomers())
	picture, err := probe.World(ctx, probe.Source{World: w.proc.identity.World, Key: w.proc.identity.Key()})
	require.NoError(t, err)
	require.Contains(t, picture.Ranks[len(picture.Ranks)-1].Why, "evicted 2 times in a row, so its replacement is admitted no sooner than 2m0s")

	w.proc.agent.Do(func() { w.backoff.Unit = time.Millisecond })
	rejoined(t, ctx, ws, 1, Config{})
}

// A joiner whose host drops large packets is not admitted, until its host is repaired.
func TestJoinerProvesItsLinks(t *testing.T) {
	t.Parallel()
	hosts, dir := harness.Hosts(t, 2), t.TempDir()
	start := func(rank int) *harness.Proc {
		return loopArgs{Rank: rank, Size: 1, Capacity: 2, Dir: dir, Rejoin: rank > 0, Listen: hosts[rank].IP, Pause: 5 * time.Millisecond}.start(t, hosts[rank].In())
	}
	member := start(0)
	activeAs(t, member, time.Minute, 0)
	if err := hosts[1].LoseLarge(1400); err != nil {
		t.Skip(err)
	}
	joiner := start(1)
	require.Eventually(t, func() bool { return strings.Contains(joiner.Stderr(), "until a large frame gets through") }, time.Minute, 10*time.Millisecond)
	require.NoError(t, hosts[1].Unfilter())
	require.Equal(t, uint64(2), activeAs(t, joiner, time.Minute, 0, 1))
}

// Rank 2 stops inside the last operation, which the others complete.
func TestLeaveEvictsAStoppedRank(t *testing.T) {
	t.Parallel()
	ws, ctx := worlds(t, 3, Config{Options: Options{Timeout: 200 * time.Millisecond}}), within(t, time.Minute)
	frozen := ws[2]
	require.NoError(t, frozen.driver.lock.acquire(ctx))
	defer frozen.driver.release()
	_, err := frozen.driver.issue(barrier(), nil)
	require.NoError(t, err)
	frozen.driver.pipe.advance()
	defer hold(frozen)()
	all(t, ws[:2], func(w *World) error { _, err := w.Barrier(ctx); return err })
	all(t, ws[:2], func(w *World) error { return w.Leave(ctx) })
}

// The whole job is stopped for longer than the timeout. Rank 1 then needs a while, but less than the timeout, to reach its operation.
func TestSuspendedJobLosesNoRank(t *testing.T) {
	if !long.Enabled {
		t.Skip("needs the long tag")
	}
	t.Parallel()
	const timeout = 6 * time.Second
	dir := t.TempDir()
	ps := []*harness.Proc{loopArgs{Size: 2, Dir: dir, Timeout: timeout}.start(t), loopArgs{Rank: 1, Size: 2, Dir: dir, Timeout: timeout}.start(t)}
	activeAs(t, ps[0], time.Minute, 0, 1)
	ps[1].Signal(syscall.SIGSTOP)
	time.Sleep(100 * time.Millisecond)
	ps[0].Signal(syscall.SIGSTOP)
	time.Sleep(timeout + time.Second)
	ps[0].Signal(syscall.SIGCONT)
	time.Sleep(1500 * time.Millisecond)
	ps[1].Signal(syscall.SIGCONT)
	_, err := ps[0].Line("epoch 2 ", time.Second)
	require.Error(t, err, "rank 1 was evicted")
}

func TestStopwatchSkipsAStop(t *testing.T) {
	var s stopwatch
	require.Zero(t, s.read(time.Minute))
	require.Equal(t, sleepAtMost, s.read(time.Minute+sleepAtMost))
	require.Equal(t, sleepAtMost+longestGap, s.read(time.Hour))
}

func TestALongWaitSleepsLongerUntilItsTimeoutIsNear(t *testing.T) {
	const ms = time.Millisecond
	for name, c := range map[string]struct{ waited, timeLeft, heartbeatLimit, want time.Duration }{
		"a new wait":              {ms, time.Minute, time.Second, 100 * ms},
		"a long wait":             {time.Second, time.Minute, time.Second, 200 * ms},
		"a near timeout":          {time.Second, 130 * ms, time.Second, 130 * ms},
		"an overdue operation":    {time.Second, -ms, time.Second, 100 * ms},
		"a short heartbeat limit": {time.Second, time.Minute, 300 * ms, 100 * ms},
		"a long heartbeat limit":  {time.Second, time.Minute, time.Hour, 200 * ms},
	} {
		require.Equal(t, c.want, sleepLimit(t.Context(), c.waited, c.timeLeft, c.heartbeatLimit), name)
		polled := struct{ Asked }{} // as from Python, whose Ctrl-C must not take longer
		require.Equal(t, 100*ms, sleepLimit(polled, c.waited, c.timeLeft, c.heartbeatLimit), name)
	}
}
