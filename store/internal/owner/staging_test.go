package owner

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestASlowReaderKeepsItsSlot(t *testing.T) {
	var x staging
	for ticket := range uint64(maxSlots) {
		x.slots = append(x.slots, &slot{ticket: ticket + 1, filled: time.Now().Add(-2 * slotTime)})
	}
	x.tickets = maxSlots
	x.waiting.Add(1)
	require.False(t, x.keep(0), "all readers are silent")
	began := time.Now()
	require.True(t, x.keep(1))
	require.WithinDuration(t, began, x.slots[0].filled, time.Since(began))
	x.slots[0].filled = x.slots[0].filled.Add(time.Hour) // so that a stall of the test does not matter
	require.True(t, x.keep(0))

	taken, err := x.take()
	require.NoError(t, err)
	require.Same(t, x.slots[1], taken)
	require.False(t, x.keep(2), "its slot was taken")
	require.True(t, x.release(1))
	require.False(t, x.keep(1))
}
