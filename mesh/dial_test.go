package mesh

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// patientPair returns two meshes on different hosts that are not linked, and the second one's address.
func patientPair(t *testing.T) (a, b *Mesh, to *Address) {
	var ms []*Mesh
	for _, name := range []string{"a", "b"} {
		cfg := testConfig(t, name)
		far()(&cfg)
		cfg.HeartbeatLimit = time.Minute
		ms = append(ms, open(t, cfg, newRec()))
	}
	to, err := ParseAddr(ms[1].Addr())
	require.NoError(t, err)
	return ms[0], ms[1], to
}

// The relay delays each connection anew, so a dialler that abandons handshakes never gets a link.
func TestSlowHandshakeOutlastsItsCallers(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	a, _, to := patientPair(t)
	to.TCP = []string{slowRelay(t, to.TCP[0], peernet.HandshakeTime+time.Second)}
	require.Eventually(t, func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
		defer cancel()
		_, err := a.Connect(ctx, to.encode())
		return err == nil
	}, time.Minute, time.Millisecond)
}

func TestAcceptorWaitsForASlowDialler(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	a, b, to := patientPair(t)
	c, err := a.dialTCP(short(t), to)
	require.NoError(t, err)
	defer c.Close()
	time.Sleep(3 * time.Second)
	h, err := a.openHandshake(t.Context(), c, forLink, to.Nonce)
	require.NoError(t, err)
	time.Sleep(peernet.HandshakeTime + time.Second)
	_, _, err = h.exchangeReady(true, noLink)
	require.NoError(t, err)
	_, err = b.Await(short(t), a.Addr())
	require.NoError(t, err)
}

// An acceptor hangs up if the dialler was too slow. A link over TCP would then end the dialler, as in
// TestSharingMemoryWithAPartOfTheHostIsRefused.
func TestHangUpDoesNotReplaceSharedMemoryWithTCP(t *testing.T) {
	a, b := open(t, testConfig(t, "a"), newRec()), open(t, testConfig(t, "b"), newRec())
	to, err := ParseAddr(b.Addr())
	require.NoError(t, err)
	to.Unix += "-slow"
	l, err := net.Listen("unix", to.Unix)
	require.NoError(t, err)
	defer l.Close()
	ctx, cancel := context.WithCancel(short(t))
	go func() {
		defer cancel()
		for range 3 {
			if c, err := l.Accept(); err == nil {
				_ = c.Close()
			}
		}
	}()
	_, err = a.Connect(ctx, to.encode())
	require.Error(t, err)
	require.Nil(t, a.Peer(to.Nonce))
}

// closeNoter is a link that notes that it was closed.
type closeNoter struct {
	device.Link
	closed *atomic.Bool
}

func (l closeNoter) Close() error {
	l.closed.Store(true)
	return l.Link.Close()
}

// A wrapper that stays open keeps the peer reachable, and with it the peer's memory.
func TestAbandonedHandshakeClosesTheWrappedLink(t *testing.T) {
	var closed atomic.Bool
	ca, cb := testConfig(t, "a"), testConfig(t, "b")
	ca.testHost, cb.testHost = 1, 2
	cb.Wrap = func(l device.Link) device.Link { return closeNoter{l, &closed} }
	a, b := open(t, ca, newRec()), open(t, cb, newRec())
	to, err := ParseAddr(b.Addr())
	require.NoError(t, err)
	c, err := a.dialTCP(short(t), to)
	require.NoError(t, err)
	_, err = a.openHandshake(t.Context(), c, forLink, to.Nonce)
	require.NoError(t, err)
	require.NoError(t, c.Close())
	require.Eventually(t, closed.Load, 30*time.Second, time.Millisecond)
}
