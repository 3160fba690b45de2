package ep

import (
	"fmt"
	"testing"

	"github.com/serry-project/serry/internal/base/race"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/long"
)

// This test has only a quarter of the tokens of the one below, because the simulated GPUs use host memory.
func TestGPURealSizeThroughKillAndReplacement(t *testing.T) {
	long.Only(t)
	gputest.Use(t)
	if race.Enabled {
		t.Skip("the reference is too slow under the race detector")
	}
	for namespaces := 1; namespaces <= 2; namespaces++ {
		t.Run(fmt.Sprintf("%d namespaces", namespaces), func(t *testing.T) {
			cfg := Config{Experts: 256, TopK: 8, Hidden: 7168, DType: BF16, FP8: namespaces == 1, Policy: Rerun, GPU: true}
			killAndReplace(t, newArgs{Config: cfg, Tokens: 1024}, namespaces)
		})
	}
}

// A rank is killed and replaced at DeepSeek-V3's shape, with default settings.
func TestRealSizeThroughKillAndReplacement(t *testing.T) {
	long.Only(t)
	if race.Enabled {
		t.Skip("the reference is too slow under the race detector")
	}
	for namespaces := 1; namespaces <= 2; namespaces++ {
		t.Run(fmt.Sprintf("%d namespaces", namespaces), func(t *testing.T) {
			cfg := Config{Experts: 256, TopK: 8, Hidden: 7168, DType: BF16, FP8: namespaces == 1, Policy: Rerun}
			killAndReplace(t, newArgs{Config: cfg, Tokens: 4096}, namespaces)
		})
	}
}
