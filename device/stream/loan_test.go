package stream

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/race"
	"github.com/serry-project/serry/internal/wire"
)

func TestLargeFramesAreNotCopied(t *testing.T) {
	a, b := two(t, true)
	join(t, a, b)
	f, answer := data(0, wire.MaxPayload), data(0, 0)
	f.Loan = new(device.Loan)
	copies, came := 0, false
	keep := func(f *device.Frame) {
		kept := f.Keep()
		if came = true; &kept.Bytes[0] != &f.Payload[0] {
			copies++
		}
		kept.Free()
	}
	end := func(*device.Frame) {
		f.Loan.End()
		for _, c := range a.q.chunks {
			if c.own != nil {
				copies++
			}
		}
	}
	const rounds = 20
	allocs := testing.AllocsPerRun(rounds-1, func() {
		came = false
		require.NoError(t, a.Send(f))
		if &a.q.chunks[0].tail[0] != &f.Payload[0] {
			copies++
		}
		for i := 0; !came && i < 1000; i++ {
			_, _ = a.Poll(end)
			_, _ = b.Poll(keep)
		}
		require.NoError(t, b.Send(answer))
		_, _ = a.Poll(end)
	})
	require.True(t, came)
	require.Zero(t, copies)
	require.EqualValues(t, rounds, b.q.seq, "answers acknowledge: nothing else has to")
	if !race.Enabled {
		require.Zero(t, allocs)
	}
}
