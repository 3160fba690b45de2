package telemetry

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/observe/status/probe"
)

func TestWaitLedger(t *testing.T) {
	var shown probe.Shares
	var until time.Duration
	l := &waitLedger{origin: 1000 * waitPeriod, publish: func(s *probe.Shares, t time.Duration) { shown, until = *s, t }}
	steady, once, nobody := slots.Of(1, 700), slots.Of(2), slots.Set{}
	for p := range time.Duration(8) {
		at := p * waitPeriod
		l.add(at, at+waitPeriod/2, &steady)
		l.add(at+waitPeriod/2, at+waitPeriod*6/10, &nobody)
		if p < 3 {
			require.Zero(t, shown, "period %d", p)
		}
	}
	require.EqualValues(t, 60, shown.All)
	require.EqualValues(t, 50, shown.For[1])
	require.EqualValues(t, 50, shown.For[700])
	require.Equal(t, 9*waitPeriod, until)

	l.forget(700)
	require.Zero(t, shown.For[700])

	// A single wait that lasts two whole periods does not make a rank a straggler.
	l.add(8*waitPeriod, 10*waitPeriod+1, &once)
	require.Zero(t, shown.For[2])
	require.EqualValues(t, 50, shown.For[1])

	// A wait that is reported long after it began counts only in the totals. A long time without waits clears the periods.
	l.add(100*waitPeriod, 100*waitPeriod+1, &nobody)
	l.add(11*waitPeriod, 21*waitPeriod, &once)
	l.add(101*waitPeriod, 101*waitPeriod+1, &nobody)
	require.Zero(t, shown)
	all, byRank := l.totals()
	require.Equal(t, waitPeriod*168/10+3, all)
	require.Equal(t, map[int]time.Duration{1: 4 * waitPeriod, 2: 12*waitPeriod + 1, 700: 4 * waitPeriod}, byRank)

	at := 102 * waitPeriod
	require.Zero(t, testing.AllocsPerRun(10, func() {
		l.add(at, at+waitPeriod, &steady)
		at += waitPeriod
	}))
}
