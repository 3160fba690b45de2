package mesh

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/wire"
)

// Both sides send, so both want more streams at once; and again after the connection was lost.
func TestStreams(t *testing.T) {
	var came [2]atomic.Uint64
	recs := [2]*rec{newRec(), newRec()}
	for i, r := range recs {
		r.frame = func(_ *Peer, f *device.Frame) {
			if n := came[i].Add(1); f.Seq != n {
				t.Errorf("frame %d, want %d", f.Seq, n)
			}
		}
	}
	_, _, ab, ba := pair(t, recs[0], recs[1], func(c *Config) { c.Links, c.Streams, c.ZeroCopy = "tcp", 3, "on" })
	require.Equal(t, 1, ab.base.Streams(), "before it has carried anything")
	f := frame(0, make([]byte, wire.MaxPayload))
	f.Loan = &device.Loan{Lasting: true}
	burst := func() {
		for range 24 {
			f.Seq++
			require.NoError(t, ab.Send(f))
			require.NoError(t, ba.Send(f))
		}
		require.Eventually(t, func() bool { return came[0].Load() == f.Seq && came[1].Load() == f.Seq }, 10*time.Second, time.Millisecond)
	}
	for range 2 {
		for end := time.Now().Add(10 * time.Second); ab.base.Streams() != 3 || ba.base.Streams() != 3; burst() {
			require.True(t, time.Now().Before(end))
		}
		burst()
		ab.base.Reset()
	}
}

func TestStreamsRefused(t *testing.T) {
	a, _, ab, _ := pair(t, newRec(), newRec(), func(c *Config) { c.Links, c.Streams = "tcp", 1 })
	require.ErrorContains(t, a.restripe(ab, 2), "set to one stream")
	require.NoError(t, ab.base.Down())
	require.Equal(t, 1, ab.base.Attached())
}

func TestStreamNeedsTheKey(t *testing.T) {
	a, b, ab, ba := pair(t, newRec(), newRec(), far())
	c, err := a.dialTCP(short(t), ab.a)
	require.NoError(t, err)
	defer c.Close()
	s := a.newTalk(c, forStream, ab.nonce)
	s.key = []byte("another")
	require.ErrorContains(t, s.dialled(a.addr), "another key")
	_, err = b.unpark(ba, [][32]byte{s.mine.challenge})
	require.ErrorContains(t, err, "has not dialled")
}
