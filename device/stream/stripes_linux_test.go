package stream

import (
	"io"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// loopback is the ends of a TCP connection. The second has little room, so a large frame waits in the first one's kernel.
func loopback(t *testing.T) (int, int) {
	l, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM, 0)
	require.NoError(t, err)
	defer unix.Close(l)
	require.NoError(t, unix.SetsockoptInt(l, unix.SOL_SOCKET, unix.SO_RCVBUF, 64<<10))
	require.NoError(t, unix.Bind(l, &unix.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}))
	require.NoError(t, unix.Listen(l, 1))
	at, _ := unix.Getsockname(l)
	x, _ := unix.Socket(unix.AF_INET, unix.SOCK_STREAM, 0)
	require.NoError(t, unix.Connect(x, at))
	y, _, err := unix.Accept(l)
	require.NoError(t, err)
	return x, y
}

func pollUntil(t *testing.T, a, b *Link, in *inOrder, done func() bool) {
	for end := time.Now().Add(10 * time.Second); !done(); {
		require.True(t, time.Now().Before(end))
		_, _ = a.Poll(nil)
		_, _ = b.Poll(in.frame)
	}
}

// wakes says whether who waits for the link is woken within so many milliseconds.
func wakes(l *Link, ms int) bool {
	fd, _ := l.Fd()
	for {
		if n, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, ms); err != unix.EINTR {
			return n > 0
		}
	}
}

// The second stream goes through a middlebox, which resets it towards a alone while it is nobody's turn.
func TestOneStreamIsReset(t *testing.T) {
	a, b := two(t, true)
	a0, b0 := loopback(t)
	a1, boxA := loopback(t)
	b1, boxB := loopback(t)
	defer unix.Close(boxB)
	require.NoError(t, a.Attach(a0, 0, 0, a1))
	require.NoError(t, b.Attach(b0, 0, 0, b1))
	require.NoError(t, unix.SetsockoptLinger(boxA, unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1}))
	require.NoError(t, unix.Close(boxA))
	for _, l := range []*Link{a, b, a} {
		require.True(t, wakes(l, 5000))
		_, _ = l.Poll(nil)
	}
	require.Error(t, a.Down())
	require.Error(t, b.Down())
}

func TestTheEndOfAStreamOvertakesTheLastFrame(t *testing.T) {
	a, b := two(t, true)
	a0, b0 := loopback(t)
	a1, b1 := loopback(t)
	require.NoError(t, a.Attach(a0, 0, 0, a1))
	require.NoError(t, b.Attach(b0, 0, 0, b1))
	require.NoError(t, unix.Shutdown(a1, unix.SHUT_WR))
	require.True(t, wakes(b, 5000))
	_, _ = b.Poll(nil)
	require.False(t, wakes(b, 0), "it would spin")
	require.NoError(t, a.Send(data(0, 100)))
	in := inOrder{t: t}
	pollUntil(t, a, b, &in, func() bool { return b.Down() != nil })
	require.EqualValues(t, 1, in.next)
	require.ErrorIs(t, b.Down(), io.EOF)
}
