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
		"frozen with streams": {NoClaim, Late, streams, false, 101},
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

// A rank whose worker is stuck goes on answering that it is paused, until the proxy learns that scale_down has removed it.
func TestFaultCountsOnceForARankThatIsLeftBehind(t *testing.T) {
	for _, end := range []Claim{SaysDead, SaysFaulted} {
		limits := Limits{Stall: 100 * time.Second, Check: 5 * time.Second}
		survivor, stuck := New(limits), New(limits)
		stuck.Group = survivor.Group
		say := func(in *Instance, second int, claim Claim) {
			in.Observe(Check{Began: at(second), Now: at(second), Report: Report{At: at(second), Claim: claim}})
		}
		say(survivor, 0, NoClaim)
		say(stuck, 0, NoClaim)
		say(survivor, 10, SaysFaulted)
		first := survivor.Report(at(10), at(1), survivor.Run())
		for second := 12; second <= 101; second++ {
			say(stuck, second, SaysFaulted)
			if second == 100 {
				say(survivor, second, NoClaim)
			}
		}
		run := stuck.Run()
		say(stuck, 102, end)
		require.Same(t, first.Outage, stuck.Report(at(102), at(10), run).Outage)

		say(stuck, 200, NoClaim)
		say(stuck, 210, SaysFaulted)
		require.NotSame(t, first.Outage, stuck.Report(at(210), at(201), stuck.Run()).Outage, "it has worked in between")
	}
}

func TestHangThatDropsAnInstanceFromDNSIsNoPlannedEnd(t *testing.T) {
	in, now := New(Limits{Stall: time.Minute, Check: 5 * time.Second}), time.Unix(1000, 0)
	in.Observe(Check{Began: now, Now: now, Report: Report{At: now, HasSteps: true}})
	in.Leaving, in.Unlisted = true, true
	require.True(t, in.Stopping())
	later := now.Add(30 * time.Second)
	in.Observe(Check{Began: later, Now: later, Report: Report{At: later, HasSteps: true, Silence: 29 * time.Second}})
	require.False(t, in.Stopping())
	in.Report(later, now, in.Run())
	require.True(t, in.OwesVerdict())
}
