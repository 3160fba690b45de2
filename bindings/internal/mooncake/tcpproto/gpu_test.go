package tcpproto

import (
	"bytes"
	"crypto/rand"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
)

func TestGPUTransfer(t *testing.T) {
	const size, cut = 3<<20 + 7, 1000
	d, want := gputest.Open(t, 0), make([]byte, size)
	for version := 1; version <= 2; version++ {
		_, _ = rand.Read(want)
		source, back := gputest.Upload(t, d, want), gputest.Alloc(t, d, size)
		f := fixtureOver(t, gputest.Alloc(t, gputest.Open(t, 1), size))
		i := NewInitiator(f.data.Addr().String(), version, 2)
		defer i.Close()
		require.NoError(t, i.Transfer(t.Context(), device.Write, []Request{
			{base, source[:cut], d}, {base + cut, want[cut : 2*cut], nil}, {base + 2*cut, source[2*cut:], d},
		}))
		require.True(t, bytes.Equal(want, gputest.Download(t, f.memory)))
		require.NoError(t, i.Transfer(t.Context(), device.Read, []Request{{base, back[:cut], d}, {base + cut, back[cut:], d}}))
		require.True(t, bytes.Equal(want, gputest.Download(t, back)))
	}
}
