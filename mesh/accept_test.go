package mesh

import (
	"bytes"
	"fmt"
	"io"
	"log/slog"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Connections that never authenticate are closed to make room, whether or not they have sent a hello.
func TestIdleConnectionsMakeRoom(t *testing.T) {
	for _, greeted := range []bool{false, true} {
		var u unproved
		var far []net.Conn
		for range maxUnproved {
			a, b := net.Pipe()
			defer a.Close()
			in := u.tryAdd(a)
			in.since = time.Now().Add(time.Hour) // within its grace, however slow this test is
			in.greeted.Store(greeted)
			far = append(far, b)
		}
		c, _ := net.Pipe()
		require.Nil(t, u.tryAdd(c))
		u.conns[0].since = time.Now().Add(-greetedGrace)
		require.NotNil(t, u.tryAdd(c))
		_, err := far[0].Read(nil)
		require.ErrorIs(t, err, io.EOF)
		require.Len(t, u.conns, maxUnproved)
	}
}

type lockedBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (l *lockedBuffer) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(b)
}

// A rank links while more connections than the limit sit idle, and neither they nor abandoned handshakes cause a warning.
func TestLinkPastIdleConnections(t *testing.T) {
	var logged lockedBuffer
	ca, cb := testConfig(t, "rank 0"), testConfig(t, "rank 1")
	ca.testHost, cb.testHost = 1, 2
	ca.Log = slog.New(slog.NewTextHandler(&logged, &slog.HandlerOptions{Level: slog.LevelWarn}))
	a := open(t, ca, newRec())
	at, err := ParseAddr(a.Addr())
	require.NoError(t, err)
	for i := range maxUnproved + 100 {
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

// A refusal tells a client that knows neither the world nor the process nothing about them.
func TestRefusalDisclosesNothing(t *testing.T) {
	m := open(t, testConfig(t, "rank 0"), newRec())
	at, err := ParseAddr(m.Addr())
	require.NoError(t, err)
	for _, h := range []hello{{purpose: forLink}, {purpose: forLink, world: testWorld}, {purpose: forStatus, want: m.nonce}} {
		c, err := net.Dial("tcp", at.TCP[0])
		require.NoError(t, err)
		defer c.Close()
		_, err = c.Write(message(msgHello, h.encode()))
		require.NoError(t, err)
		got, _ := io.ReadAll(c)
		require.Equal(t, message(msgRefuse, []byte(notHereText)), got)
		require.NotContains(t, string(got), fmt.Sprintf("%x", m.nonce))
	}
}
