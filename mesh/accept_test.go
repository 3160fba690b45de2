package mesh

import (
	"bytes"
	"log/slog"
	"net"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

type lockedBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (l *lockedBuffer) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(b)
}

// A rank can link while more idle connections are open than the endpoint's limit. Neither those nor abandoned handshakes cause a warning.
func TestLinkPastIdleConnections(t *testing.T) {
	var logged lockedBuffer
	ca, cb := testConfig(t, "rank 0"), testConfig(t, "rank 1")
	ca.testHost, cb.testHost = 1, 2
	ca.Log = slog.New(slog.NewTextHandler(&logged, &slog.HandlerOptions{Level: slog.LevelWarn}))
	a := open(t, ca, newRec())
	at, err := ParseAddr(a.Addr())
	require.NoError(t, err)
	for i := range 400 { // the endpoint's limit is 256
		c, err := net.Dial("tcp", at.TCP[0])
		require.NoError(t, err)
		defer c.Close()
		if i < 10 {
			c.Close()
		}
	}
	_, err = open(t, cb, newRec()).Connect(short(t), a.Addr())
	require.NoError(t, err)
	require.NoError(t, a.Close())
	require.Empty(t, logged.b.String())
}

// breakUnixSocket gives an address a unix socket that this process cannot see.
func breakUnixSocket(t *testing.T, at *Address) { at.Unix = filepath.Join(t.TempDir(), "s") }

// A rank whose unix socket cannot be reached causes the warning about shared memory only if it is alive.
func TestOnlyALivePeerIsReportedAsNotSharingMemory(t *testing.T) {
	for _, alive := range []bool{true, false} {
		var logged lockedBuffer
		ca := testConfig(t, "rank 0")
		ca.Log = slog.New(slog.NewTextHandler(&logged, &slog.HandlerOptions{Level: slog.LevelWarn}))
		a, b := open(t, ca, newRec()), open(t, testConfig(t, "rank 1"), newRec())
		at, err := ParseAddr(b.Addr())
		require.NoError(t, err)
		breakUnixSocket(t, at)
		if !alive {
			require.NoError(t, b.Close())
		}
		_, err = a.dial(short(t), at, func() {})
		require.Equal(t, alive, err == nil, "%v", err)
		require.NoError(t, a.Close())
		require.Equal(t, alive, strings.Contains(logged.b.String(), "cannot share memory"), logged.b.String())
	}
}
