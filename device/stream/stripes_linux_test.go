package stream

import (
	"io"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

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
	defer unix.Close(boxA)
	defer unix.Close(boxB)
	require.NoError(t, a.Attach(a0, 0, 0, a1))
	require.NoError(t, b.Attach(b0, 0, 0, b1))
	abort(boxA)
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
