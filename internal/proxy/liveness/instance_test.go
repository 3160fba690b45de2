package liveness

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestMissedChecks(t *testing.T) {
	whole, streams := Load{Open: 1}, Load{Open: 1, Streaming: 1}
	for name, c := range map[string]struct {
		claim  Claim
		answer Answer
		load   Load
		tokens bool
		dies   int // the second at which it is dead, or 0
	}{
		"killed":              {NoClaim, Refused, Load{}, false, 1},
		"dead engine":         {NoClaim, BadStatus, whole, false, 3},
		"lost host":           {NoClaim, Unreachable, whole, false, 5},
		"frozen with streams": {NoClaim, Late, streams, false, 15},
		"frozen without":      {NoClaim, Late, whole, false, 101},
		"loaded":              {NoClaim, Late, streams, true, 0},
		"failing with tokens": {NoClaim, BadStatus, whole, true, 0},
		"failing in a pause":  {SaysPaused, BadStatus, streams, false, 0},
		"frozen in a pause":   {SaysPaused, Late, streams, false, 101},
		"closed in a drain":   {SaysDraining, Refused, whole, false, 0},
	} {
		in, dies := New(Limits{Stall: 100 * time.Second, Check: 5 * time.Second}), 0
		in.Observe(Check{Now: at(0), Report: Report{At: at(0), Claim: c.claim}})
		in.Load = c.load
		for second := 1; second < 300 && dies == 0; second++ {
			check := Check{Now: at(second), Answer: c.answer, VLLM: true}
			if c.tokens {
				check.Progress = check.Now
			}
			in.Observe(check)
			if in.State() == Dead {
				dies = second
			}
		}
		require.Equal(t, c.dies, dies, name)
	}
}

func TestFirstStreamAfterIdlingIsNoHang(t *testing.T) {
	in, now := New(Limits{Stall: time.Minute, Check: 5 * time.Second}), time.Unix(1000, 0)
	in.Observe(Check{Began: now, Now: now})
	in.Streaming = 1
	require.False(t, in.LooksHung())
	later := now.Add(6 * time.Second)
	in.Observe(Check{Began: later, Now: later, Progress: now})
	require.True(t, in.LooksHung())
}
