package mesh

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Connect pauses between attempts if the listener keeps closing the connection.
func TestConnectBacksOff(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer l.Close()
	var calls atomic.Int32
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			calls.Add(1)
			c.Close()
		}
	}()
	m := open(t, testConfig(t, "a"), &rec{})
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	a, err := ParseAddr(m.Addr())
	require.NoError(t, err)
	a.Nonce, a.Name, a.Unix, a.TCP = Nonce{1}, "b", "", []string{l.Addr().String()}
	_, err = m.Connect(ctx, a.encode())
	require.ErrorContains(t, err, "connect to b")
	require.Greater(t, calls.Load(), int32(1))
	require.Less(t, calls.Load(), int32(8), "10, 20, 40, ... ms between them")
}
