package mesh

import (
	"context"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// Both sides send, so both want more streams at the same time. The same happens again after the connection was lost.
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
	_, _, ab, ba := pair(t, recs[0], recs[1], func(c *Config) { c.Links, c.Streams = "tcp", 3 })
	require.Equal(t, 1, ab.base.Streams(), "before it has carried anything")
	f := frame(0, make([]byte, wire.MaxPayload))
	f.Loan = new(device.Loan)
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
	require.ErrorContains(t, a.restripe(short(t), ab, 2), "set to one stream")
	require.NoError(t, ab.base.Down())
	require.Equal(t, 1, ab.base.Attached())
}

func TestStreamNeedsTheKey(t *testing.T) {
	a, b, ab, ba := pair(t, newRec(), newRec(), far())
	require.Eventually(t, func() bool { return !b.handshakePending(ba) }, 10*time.Second, time.Millisecond, "the first handshake has not ended")
	c, err := a.dialTCP(short(t), ab.address)
	require.NoError(t, err)
	defer c.Close()
	_, err = peernet.OpenGuestStream(short(t), c, peernet.ChannelConfig{ID: testWorld, Keys: peernet.OneKey([]byte("another"))}, forStream, ab.nonce)
	require.ErrorContains(t, err, "another key")
	require.False(t, b.handshakePending(ba), "a stream was parked")
	_, err = b.unpark(ba, [][32]byte{{1}})
	require.ErrorContains(t, err, "has not dialled")
}

func TestLostWhileRestriping(t *testing.T) {
	a, _, ab, _ := pair(t, newRec(), newRec(), far())
	mute, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	require.NoError(t, err)
	require.NoError(t, mute.SetDeadline(time.Now().Add(10*time.Second)))
	a.loop.do(func() {
		ab.address.TCP = append([]string{mute.Addr().String()}, ab.address.TCP...)
		a.loop.restripe(ab, 2)
	})
	c, err := mute.Accept()
	require.NoError(t, err)
	defer c.Close()
	mute.Close()
	require.True(t, a.tryBeginDial(ab.nonce), "a redial would have to wait")
	a.endDial(ab.nonce)

	cancelled := make(chan bool, 1)
	a.loop.do(func() {
		cancel, called := *ab.cancelDial.Load(), false
		spy := context.CancelFunc(func() { called = true; cancel() })
		ab.cancelDial.Store(&spy)
		ab.base.Reset()
		a.loop.onDisconnect(ab)
		cancelled <- called
	})
	require.True(t, <-cancelled)
	_, _ = io.Copy(io.Discard, c)
	require.Eventually(t, func() bool { return ab.base.Down() == nil }, 10*time.Second, time.Millisecond)
}

func TestParkedStreamKeepsTheDiallerRole(t *testing.T) {
	_, b, ab, ba := pair(t, newRec(), newRec(), far())
	s, err := b.dialStream(short(t), ba)
	require.NoError(t, err)
	s.Conn.Close()
	require.True(t, ab.dialer.Load())
}
