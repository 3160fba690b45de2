package liveness

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func at(seconds int) time.Time { return time.Unix(1000+int64(seconds), 0) }

type step struct {
	Observation
	hung, probe bool
}

func check(t *testing.T, steps ...step) {
	t.Helper()
	d := Detector{Limit: 100 * time.Second, ProbeTime: 5 * time.Second}
	for i, s := range steps {
		hung, probe := d.Observe(s.Observation)
		require.Equal(t, [2]bool{s.hung, s.probe}, [2]bool{hung, probe}, "step %d", i)
	}
}

func TestReportedSilence(t *testing.T) {
	check(t,
		step{Observation{Now: at(200), Reported: true, Silence: 99 * time.Second, Stalled: at(199)}, false, false},
		step{Observation{Now: at(201), Reported: true, Silence: 100 * time.Second}, true, true},
		step{Observation{Now: at(202), Reported: true, Probe: Running}, true, false}, // its requests have left
		step{Observation{Now: at(302), Reported: true, Probe: Failed}, true, true},
		step{Observation{Now: at(303), Reported: true, Probe: Passed}, false, false})
}

func TestStalledStreamCausesAProbe(t *testing.T) {
	check(t,
		step{Observation{Now: at(99), Progress: at(0)}, false, false},
		step{Observation{Now: at(101), Progress: at(0), Stalled: at(100)}, false, true},
		step{Observation{Now: at(105), Progress: at(0), Stalled: at(100), Probe: Running}, false, false},
		step{Observation{Now: at(106), Progress: at(0), Stalled: at(100), Probe: Running}, true, false},
		step{Observation{Now: at(107), Progress: at(107), Stalled: at(100), Probe: Running}, true, false},
		step{Observation{Now: at(108), Progress: at(107), Stalled: at(100), Probe: Passed}, false, false},
		step{Observation{Now: at(900), Progress: at(107), Stalled: at(100)}, false, false})
}

func TestEngineWithALongQueueIsNotHung(t *testing.T) {
	check(t,
		step{Observation{Now: at(101), Progress: at(90), Stalled: at(100)}, false, true},
		step{Observation{Now: at(150), Progress: at(90), Stalled: at(100), Probe: Running}, false, false},
		step{Observation{Now: at(160), Progress: at(155), Stalled: at(100), Probe: Running}, false, false},
		step{Observation{Now: at(300), Progress: at(155), Stalled: at(100), Probe: Failed}, false, false})
}

func TestFrozenCountersCauseAProbe(t *testing.T) {
	check(t,
		step{Observation{Now: at(500), Progress: at(0)}, false, false},
		step{Observation{Now: at(599), Progress: at(0), Watched: true}, false, false},
		step{Observation{Now: at(600), Progress: at(0), Watched: true}, false, true},
		step{Observation{Now: at(605), Progress: at(0), Watched: true, Probe: Failed}, true, true})
}
