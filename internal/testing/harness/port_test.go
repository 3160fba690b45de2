package harness

import (
	"net"
	"strconv"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestFreePort(t *testing.T) {
	reserved := map[string]bool{}
	for range 200 {
		reserved[FreePort(t)] = true
	}
	require.Len(t, reserved, 200)
	for range 500 {
		l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
		require.NoError(t, err)
		require.NoError(t, l.Close())
		require.False(t, reserved[strconv.Itoa(l.Addr().(*net.TCPAddr).Port)], "the kernel gave away %v", l.Addr())
	}
	port := FreePort(t)
	_, err := net.Dial("tcp", "127.0.0.1:"+port)
	require.ErrorIs(t, err, syscall.ECONNREFUSED)
	l, err := net.Listen("tcp", "127.0.0.1:"+port)
	require.NoError(t, err)
	require.NoError(t, l.Close())
}
