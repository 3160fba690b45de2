package waitfor

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/slots"
)

// The graph itself is tested with the answers that the machine gets, in package fault.
func TestSentences(t *testing.T) {
	op := Op{0x1f, 7}
	require.Equal(t, "rank 2 is late: it has not arrived at op 7 of group 1f, and is not blocked in serry", Late(Answer{Rank: 2, About: op}))
	require.Equal(t, "rank 2 is late: others wait for it in op 7 of group 1f, and it does not respond", Late(Answer{Rank: 2, About: op, Mute: true}))
	require.Equal(t, "rank 2 is dead, and others wait for it in op 7 of group 1f", Late(Answer{Rank: 2, About: op, Mute: true, Dead: true}))
	require.Equal(t, "rank 2 is late: it has not arrived at the combine of op 7 of group 1f, and is not blocked in serry", Late(Answer{Rank: 2, About: Op{0x1f, Half(7, 1)}}))
	ring := []Answer{
		{Rank: 1, Waits: Op{1, Message(3, 7, true)}, Missing: slots.Of(2)},
		{Rank: 2, Waits: Op{1, 17}, Missing: slots.Of(0)},
		{Rank: 0, Waits: Op{1, Message(1<<40+5, 1<<32-1, false)}, Missing: slots.Of(1)},
	}
	require.Equal(t, "deadlock: rank 0 waits in a receive with tag 4294967295 of group 1 for rank 1, "+
		"rank 1 waits in a send with tag 7 of group 1 for rank 2, rank 2 waits in op 17 of group 1 for rank 0", Deadlock(ring))
}

// Dispatches may overlap, so the places of a group's order that a rank has reached are not one row.
func TestReached(t *testing.T) {
	for _, c := range []struct {
		at       Reached
		dispatch []uint64 // it has arrived there
		combine  []uint64
	}{
		{Reached{Op: 6}, []uint64{5, 6}, []uint64{5, 6}},
		{Reached{Op: 7, Owes: 7}, []uint64{5, 6, 7}, []uint64{5, 6}},
		{Reached{Op: 8, Owes: 7}, []uint64{5, 6, 7, 8}, []uint64{5, 6}},
		{Reached{Op: 8, Owes: 8}, []uint64{5, 6, 7, 8}, []uint64{5, 6, 7}},
	} {
		var d, x []uint64
		for seq := uint64(5); seq < 10; seq++ {
			if c.at.At(Half(seq, 0)) {
				d = append(d, seq)
			}
			if c.at.At(Half(seq, 1)) {
				x = append(x, seq)
			}
		}
		require.Equal(t, c.dispatch, d, c.at)
		require.Equal(t, c.combine, x, c.at)
		require.False(t, c.at.At(Message(1, 0, true)))
		require.False(t, c.at.At(Message(0, 0, false)))
	}
}

// A rank is asked about a dispatch and arrives there meanwhile: it owes the combine, whose deadline is not over.
func TestCombineIsNotYetLate(t *testing.T) {
	at := Reached{Op: 7, Owes: 7}
	over := func(half uint8) func(Op) bool { return func(o Op) bool { return o == Op{1, Half(7, half)} } }
	late, _ := Judge([]Answer{{Rank: 2, About: Op{1, 7}, Arrived: at}}, over(0))
	require.Empty(t, late)
	late, _ = Judge([]Answer{{Rank: 2, About: Op{1, Half(7, 1)}, Arrived: at}}, over(0))
	require.Empty(t, late)
	late, _ = Judge([]Answer{{Rank: 2, About: Op{1, Half(7, 1)}, Arrived: at}}, over(1))
	require.Equal(t, []int{0}, late)
}
