package telemetry

import (
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/observe/status"
	"github.com/serry-project/serry/internal/observe/status/probe"
)

func TestWorkLedgerLeavesOutWaitsAndPauses(t *testing.T) {
	var now time.Duration
	var waited atomic.Int64
	l := &workLedger{
		now: func() time.Duration { return now }, waited: &waited, publish: func(status.Work, time.Duration) {},
	}
	l.Hold(1)
	for step := range 30 {
		l.Resume()
		now += time.Second
		if step != 22 {
			waited.Add(int64(750 * time.Millisecond))
		}
		l.Computed(100, 7)
	}
	require.Equal(t, status.Work{Share: 0.25, RowsPerSecond: 100, Busiest: 7}, l.current(now))
	require.Zero(t, l.current(now+time.Minute))
}

func TestASlowdownIsLoggedOnce(t *testing.T) {
	var s Slowdowns
	var log strings.Builder
	var e codec.Encoder
	probe.EncodeWork(&e, status.Work{Speed: 20})
	e.U8(0)
	slow, now := fault.ID{Slot: 1, Inc: 1}, time.Duration(0)
	members, logger := []fault.Member{{}, {ID: slow}}, slog.New(slog.NewTextHandler(&log, nil))
	for range 100 {
		now += waitPeriod
		require.True(t, s.Take(slow, e, now))
		s.Judge(members, now, logger)
	}
	require.Equal(t, 1, strings.Count(log.String(), "rank 1 is slow"))
	require.Equal(t, map[string][]int{"slow_rank": {1}}, s.Culprits(now))
	members[1].Inc++
	s.Judge(members, now, logger)
	require.Empty(t, s.Culprits(now), "its replacement is not blamed")
}

func FuzzParseReport(f *testing.F) {
	f.Add([]byte(strings.Repeat("\x40", 30)))
	f.Fuzz(func(t *testing.T, b []byte) {
		r, _ := parseReport(b)
		require.LessOrEqual(t, len(status.Slowdowns([]*status.Rank{&r, {Rank: 1}})), 1)
	})
}
