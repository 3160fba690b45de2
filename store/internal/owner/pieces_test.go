package owner

import (
	"bytes"
	"runtime"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/internal/protocol"
)

func setPiece(table *pieceTable, version uint64, keyBytes int) protocol.Piece {
	p := protocol.Piece{
		PieceID: protocol.PieceID{Version: version}, Shape: protocol.Shape{Size: 64, Stripe: 64}, Replicas: 1,
		Tenant: []byte("default"), Key: bytes.Repeat([]byte{byte(version)}, keyBytes), Offset: 1<<30 - 64*version,
	}
	var e codec.Encoder
	p.Encode(&e)
	table.set(p.PieceID, e)
	return p
}

func TestDescriptionsOutliveTheirTable(t *testing.T) {
	var table pieceTable
	var want []protocol.Piece
	for n := protocol.MaxKey; n > 0; n-- {
		setPiece(&table, uint64(n), 100)
		p := setPiece(&table, uint64(n), n)
		if n%3 == 0 {
			table.remove(p.PieceID)
		} else {
			want = append(want, p)
		}
	}
	got := slices.Collect(table.byOffset())
	table.clear()
	require.Equal(t, want, got)
	require.Empty(t, slices.Collect(table.byOffset()))
}

// The heap counts twice, because garbage lets it grow that far.
func TestAPieceCostsAtMost400BytesInAReport(t *testing.T) {
	const pieces, keyBytes = 120_000, 140
	heap := func() int64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	var table pieceTable
	defer table.clear()
	before := heap()
	for version := uint64(1); version <= 3*pieces; version++ {
		table.remove(protocol.PieceID{Version: version - pieces})
		setPiece(&table, version, keyBytes)
	}
	for range table.byOffset() {
		peak := 2*(heap()-before) + table.encoded.Committed()
		require.LessOrEqual(t, peak/pieces, int64(400))
		break
	}
}
