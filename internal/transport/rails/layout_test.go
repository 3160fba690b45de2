package rails

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/rdma"
)

func TestStripes(t *testing.T) {
	for size, want := range map[int]uint8{1: 23, 128 << 30: 23, 128<<30 + 1: 24, 2 << 40: 27, 1 << 50: 30} {
		require.Equal(t, want, stripeShift(size, MaxPieceShift), size)
	}
	require.EqualValues(t, 20, stripeShift(1<<30, 20))
	l := Layout{Ports: 0b11010, Shift: 20}
	for i, want := range []uint64{0b10, 0b1000, 0b10000, 0b10} {
		ports, bytes := l.At(uint64(i)<<20 + 3)
		require.Equal(t, [2]uint64{want, 1<<20 - 3}, [2]uint64{ports, uint64(bytes)})
	}
}

func TestMatchGivesDifferentPortsDifferentPartners(t *testing.T) {
	ports := make([]rdma.Port, 8)
	require.Equal(t, []Pair{{4, 0}, {5, 1}, {6, 2}, {7, 3}}, Match(ports, ports, 0xf0, 0x0f))
	require.Equal(t, []Pair{{6, 2}}, Match(ports, ports, 0xf0, 1<<2))
	require.Equal(t, []Pair{{5, 1}}, Match(ports, ports, 1<<5, 0x0f))
	require.Empty(t, Match(ports, []rdma.Port{{Fabric: rdma.EFA}}, ^uint64(0), ^uint64(0)))
}
