package pg

import (
	"testing"

	"github.com/serry-project/serry/internal/base/race"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/long"
)

// Large collectives work with default settings, on buffers that take many waves.
func TestGPULargeCollectives(t *testing.T) {
	long.Only(t)
	if race.Enabled {
		t.Skip("too slow under the race detector")
	}
	for i, l := range []string{"auto", "tcp"} {
		t.Run(l, func(t *testing.T) {
			ws, rs := gpuWorlds(t, 3, 2<<30, Config{Links: l, Options: Options{Mode: Mode(i)}}, gputest.Open)
			everyOperation(t, ws, rs, 1, 8<<20)
		})
	}
}
