package collectives

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// Rank 1 publishes the group's first operation before rank 0 has created the group. Rank 0 completes the operation and dies before
// rank 1 runs again. Rank 1 must still find that the operation can complete.
func TestLeftFindsAPeerThatWasNeverRead(t *testing.T) {
	shape, words := Shape{Size: 2, SlotBytes: 4096, Depth: 1, Lanes: 1}, make([]byte, WordsBytes)
	var members []Member
	var arenas []*Arena
	for r := range 2 {
		mem := make([]byte, dirBytes+shape.Bytes()+pageBytes)
		a, err := NewArena(mem, func(int) error { return nil }, shape)
		require.NoError(t, err)
		members, arenas = append(members, Member{Rank: r, Slot: r, Inc: 1, Arena: mem}), append(arenas, a)
	}
	barrier := func(rank int) (*Comm, Status) {
		c, err := New(Config{Group: 5, Rank: rank, Slots: []int{0, 1}, Arena: arenas[rank], Words: words, Shape: shape}, 1, 0, members)
		require.NoError(t, err)
		op := &Op{Call: Call{Kind: Barrier}}
		require.NoError(t, c.Start(op, 1, c.Current()))
		status := c.Step(op, true)
		for status == Progress {
			status = c.Step(op, true)
		}
		return c, status
	}
	survivor, status := barrier(1)
	require.Equal(t, Blocked, status)
	_, status = barrier(0)
	require.Equal(t, Done, status)
	require.EqualValues(t, 1, survivor.Left(func(rank int) bool { return rank == 1 }))
}
