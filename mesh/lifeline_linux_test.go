package mesh

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
)

// deafen makes the link's current connection drop every packet that arrives on it.
func (p *Peer) deafen(t *testing.T) {
	drop := unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K}
	var err error
	p.base.WithFd(func(fd int) {
		err = unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &unix.SockFprog{Len: 1, Filter: &drop})
	})
	if err == unix.EPERM {
		t.Skip("needs root, to filter the packets of a socket")
	}
	require.NoError(t, err)
}

func TestHeartbeatsPassAStuckConnection(t *testing.T) {
	ra, rb := newRec(), newRec()
	rb.frame = func(p *Peer, _ *device.Frame) { rb.note("frame", p) }
	_, _, ab, ba := pair(t, ra, rb, func(c *Config) {
		far()(c)
		c.HeartbeatLimit = 2 * time.Second
	})
	ab.deafen(t)
	ba.deafen(t)
	require.NoError(t, ab.Send(frame(0, nil)))
	rb.wait(t, "frame a")
	require.Zero(t, ra.count("silent b")+rb.count("silent a"))
}

func TestAPaddedHeartbeatIsEchoed(t *testing.T) {
	a, _, ab, _ := pair(t, newRec(), newRec(), func(c *Config) {
		far()(c)
		c.HeartbeatEvery = time.Minute
	})
	a.loop.do(func() { ab.sendPadded(opEcho) })
	require.Eventually(t, func() bool {
		in, out := ab.Bytes()
		return min(in, out) > int64(len(padding))
	}, 10*time.Second, time.Millisecond)
}

// A launcher's report must not overtake the last frames of a rank that has finished.
func TestAnExitCountsWhenTheConnectionHasEnded(t *testing.T) {
	ra, rb := newRec(), newRec()
	ra.frame = func(p *Peer, _ *device.Frame) { ra.note("frame", p) }
	a, b, ab, ba := pair(t, ra, rb, far())
	q := Question{World: testWorld, Key: []byte("another key"), Nonce: a.Nonce(), TCP: ba.address.TCP[0]}
	require.ErrorContains(t, ReportExit(short(t), q, b.Nonce()), "authentication failed")
	q.Key = a.cfg.Key
	require.NoError(t, ReportExit(short(t), q, b.Nonce()))
	require.Eventually(t, func() bool {
		exited := make(chan bool)
		a.loop.do(func() { exited <- ab.exited })
		return <-exited
	}, 10*time.Second, time.Millisecond)
	require.NoError(t, ba.Send(frame(0, nil)))
	ra.wait(t, "frame b")
	ba.cut(unix.SHUT_RDWR)
	ra.wait(t, "died b")
	require.Equal(t, DeathReported, ab.Death())
}

// refusals is a Handler that also passes on refusals.
type refusals struct {
	*rec
	why chan error
}

func (r refusals) Refused(_ *Peer, why error) { r.why <- why }

func TestARefusalGivesTheReason(t *testing.T) {
	a := open(t, testConfig(t, "a"), newRec())
	b, err := Open(t.Context(), testConfig(t, "b"))
	require.NoError(t, err)
	defer b.Close()
	h := refusals{newRec(), make(chan error, 8)}
	require.NoError(t, b.Start(h))
	ab, err := a.Connect(short(t), b.Addr())
	require.NoError(t, err)
	ab.Evict("rank 1 sent no heartbeat")
	select {
	case why := <-h.why:
		require.ErrorContains(t, why, "rank 1 sent no heartbeat")
	case <-short(t).Done():
		t.Fatal("no refusal")
	}
}
