package disk

import (
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/store/internal/protocol"
)

// The heap counts twice, because garbage lets it grow that far.
func TestARecordCostsAtMost400BytesInAReport(t *testing.T) {
	const pieces, keyBytes = 120_000, 140
	heap := func() int64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	v := mustOpen(t, osDirectory(t.TempDir()), 1<<20)
	p, _ := sample(1, 96<<10, keyBytes)
	r := &record{piece: p, extents: []extent{{0, 24}}, sums: make([]uint32, 2), slots: []uint64{0}}
	before := heap()
	for version := uint64(1); version <= 3*pieces; version++ {
		v.records.Delete(protocol.PieceID{Version: version - pieces})
		r.piece.Version = version
		v.records.add(r)
	}
	require.Equal(t, r.extents, v.record(r.piece.PieceID).extents)
	for range v.Pieces() {
		peak := 2*(heap()-before) + v.records.Committed()
		require.LessOrEqual(t, peak/pieces, int64(400))
		break
	}
}
