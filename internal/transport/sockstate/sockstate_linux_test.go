package sockstate

import (
	"io"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func pair(t *testing.T) (near, far *net.TCPConn) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer l.Close()
	a, err := net.Dial("tcp", l.Addr().String())
	require.NoError(t, err)
	b, err := l.Accept()
	require.NoError(t, err)
	t.Cleanup(func() { _, _ = a.Close(), b.Close() })
	return a.(*net.TCPConn), b.(*net.TCPConn)
}

func TestHangUpIsSeenBehindUnreadBytes(t *testing.T) {
	for _, linger := range []int{0, -1} { // a reset, and an orderly close
		near, far := pair(t)
		p := New(far)
		_, err := near.Write([]byte("unread"))
		require.NoError(t, err)
		require.False(t, p.HungUp())
		require.Zero(t, testing.AllocsPerRun(10, func() { p.HungUp() }))
		require.NoError(t, near.SetLinger(linger))
		require.NoError(t, near.Close())
		require.Eventually(t, p.HungUp, time.Minute, time.Millisecond)
	}
}

func TestOnlyAShrinkingBacklogIsProgress(t *testing.T) {
	near, far := pair(t)
	p := New(near)
	sending := func() bool {
		sending, _ := p.Progress()
		return sending
	}
	for range 3 { // the kernel of a stopped peer acknowledges these
		_, err := near.Write([]byte{1})
		require.NoError(t, err)
		require.Eventually(t, func() bool { return !New(near).backlog() }, time.Minute, time.Millisecond)
		require.False(t, sending())
	}
	go func() { _, _ = near.Write(make([]byte, 256<<20)) }()
	require.Eventually(t, func() bool {
		_, err := io.CopyN(io.Discard, far, 32<<10)
		return err == nil && sending()
	}, time.Minute, time.Millisecond)
	require.Eventually(t, func() bool { return !sending() }, time.Minute, 100*time.Millisecond)
}

func (p *Probe) backlog() bool {
	p.Progress()
	return p.last.backlog
}
