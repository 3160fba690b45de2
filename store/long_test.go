//go:build linux

package store_test

import (
	"bytes"
	"flag"
	"math"
	"math/rand/v2"
	"os"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/race"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/master"
)

var faultCount = flag.Int("fault-count", 500, "how many faults TestHistoriesUnderManyFaults injects")

func TestHistoriesUnderManyFaults(t *testing.T) {
	long.Only(t)
	checkUnderFaults(t, *faultCount, true)
	t.Run("encrypted", func(t *testing.T) {
		t.Setenv("SERRY_SECRET", "uJ3x0Qm8vT5kLw2ZrN7cYb4HsE9aGd6F")
		t.Setenv("SERRY_ENCRYPT", "on")
		injectFaults(t, newCluster(t, true, false), *faultCount)
	})
}

// Nothing is evicted ahead of need here, so whatever is not filled with values is lost to fragmentation.
func TestSoak(t *testing.T) {
	long.Only(t)
	const capacity = 128 * mib
	turnovers := 200
	if race.Enabled {
		turnovers = 20
	}
	p := newPool(t, master.Config{HighWatermark: 1, EvictionRatio: 0.001})
	p.client(store.Config{Memory: capacity / 2})
	c, buffer := p.client(store.Config{Memory: capacity / 2}), value("soak", mib)
	var worst float64
	var memory []int64
	for n, written, turn := 0, 0, 1; turn <= turnovers; n++ {
		size := int(math.Exp2(7 + 13*rand.Float64())) // 128 bytes to 1 MiB
		require.NoError(t, c.Put(ctx, name(n), buffer[:size], plain))
		if _, err := c.GetInto(ctx, name(n-rand.IntN(min(n+1, 2000))), buffer); outcome(err) != "missing" {
			require.NoError(t, err)
		}
		written += size
		if n%50 == 0 && turn > 2 {
			worst = max(worst, 1-float64(p.master.Status().Tenants[0].Used)/capacity)
		}
		if written >= turn*capacity {
			var heap runtime.MemStats
			runtime.GC()
			runtime.ReadMemStats(&heap)
			memory, turn = append(memory, int64(heap.HeapAlloc)+p.master.Status().IndexBytes), turn+1
			if turn%10 == 1 {
				t.Logf("turnover %d: %d bytes of heap and index; at most %.1f%% of the pool was not filled", turn-1, memory[turn-2], 100*worst)
			}
		}
	}
	require.Less(t, worst, 0.10)
	if race.Enabled { // the heap has not settled yet, and the run without the detector checks it
		return
	}
	// The owners' maps double once, when enough of their entries have been replaced.
	require.Less(t, float64(memory[turnovers-1]), 1.02*float64(memory[turnovers/2-1]))
}

// The object crosses stripes, and the segments into which more than 4 GiB of memory are split.
func TestObjectOfSeveralGiB(t *testing.T) {
	long.Only(t)
	p, block := newPool(t, master.Config{}), value("block", 3*mib+1)
	p.client(store.Config{Memory: 5 << 30})
	c, item := p.client(store.Config{}), store.Item{Key: "weights", Buffers: slices.Repeat([][]byte{block}, 1500)}
	require.NoError(t, c.PutBatch(ctx, []store.Item{item}, hard))
	p.restart()
	got, err := c.Get(ctx, "weights")
	require.NoError(t, err)
	require.Len(t, got, 1500*len(block))
	for part := range slices.Chunk(got, len(block)) {
		require.True(t, bytes.Equal(block, part))
	}
}

func TestRDMAStoppedWriterIsFenced(t *testing.T) {
	long.Only(t)
	if os.Getenv("SERRY_TEST_RDMA_VM") == "" {
		t.Skip("runs only under scripts/rdma-vm.sh")
	}
	stoppedWriter(t, "rdma", 8*mib, 15*time.Second)
}
