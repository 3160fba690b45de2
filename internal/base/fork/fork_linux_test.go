package fork

import (
	"net"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

func TestMarks(t *testing.T) {
	lc, d := net.ListenConfig{Control: Control}, net.Dialer{Control: Control}
	l, err := lc.Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer l.Close()
	out, err := d.DialContext(t.Context(), "tcp", l.Addr().String())
	require.NoError(t, err)
	defer out.Close()
	in, err := l.Accept()
	require.NoError(t, err)
	defer in.Close()
	require.Zero(t, markOf(t, in))
	Accepted(in)
	for _, c := range []any{l, out, in} {
		require.Equal(t, mark, markOf(t, c))
	}
}

func markOf(t *testing.T, c any) (m int) {
	raw, err := c.(syscall.Conn).SyscallConn()
	require.NoError(t, err)
	require.NoError(t, raw.Control(func(fd uintptr) { m, err = unix.FcntlInt(fd, unix.F_GETSIG, 0) }))
	require.NoError(t, err)
	return m
}
