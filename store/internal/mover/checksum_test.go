package mover

import (
	"hash/crc32"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/wire"
)

func TestRangesSumToTheChecksumInAnyOrder(t *testing.T) {
	data := make([]byte, 300_001)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	var spans []*Span
	for rest := data; len(rest) > 0; {
		n := min(1+rand.IntN(20_000), len(rest))
		spans, rest = append(spans, &Span{Local: rest[:n], After: uint64(len(rest) - n), Sum: true}), rest[n:]
	}
	rand.Shuffle(len(spans)/2, func(i, j int) { spans[i], spans[j] = spans[j], spans[i] })
	sum(spans, func(i int, crc uint32) uint32 { return wire.Checksum(crc, spans[i].Local) })
	var total uint32
	for _, s := range spans {
		total ^= s.Checksum
	}
	require.Equal(t, crc32.Checksum(data, crc32.MakeTable(crc32.Castagnoli)), total)
}
