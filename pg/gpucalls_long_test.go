package pg

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/long"
)

// The simulated GPUs take about 4 GiB of memory. The test uses wide elements, which they sum fastest. The number of copies does not depend
// on the type.
func TestGPULargeAllReduceTakesFewCopies(t *testing.T) {
	long.Only(t)
	gputest.Simulated(t)
	const ranks, size = 8, 128 << 20
	ws, rs := gpuWorlds(t, ranks, size, Config{Options: Options{Timeout: time.Hour}}, gputest.Open)
	calls := allReduceCalls(t, ws, rs, dtype.I64, size)
	t.Logf("%d ranks: %+v", ranks, calls)
	require.LessOrEqual(t, calls.Copies, int64(40*ranks))
}
