package peernet

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"io"
	"net"
	"net/http/httptest"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
)

func TestChannelsAreIndependent(t *testing.T) {
	a, b := pair(t, ChannelConfig{})
	second := ChannelConfig{ID: [16]byte{9}, Keys: OneKey([]byte("second"))}
	a2, b2 := channel(t, a.e, second), channel(t, b.e, second)
	p, p2 := connect(t, a, b.addr.TCP[0]), a2.Peer(b.e.Address())
	echoes(t, p2)
	_, err := b.e.OpenChannel(second)
	require.ErrorContains(t, err, "already used")

	require.NoError(t, b2.Close())
	channel(t, b.e, second)
	await(t, p2.Done())
	require.ErrorIs(t, p2.Err(), device.ErrLost)
	echoes(t, a2.Peer(b.e.Address()))
	echoes(t, p)

	require.NoError(t, a.Close())
	require.ErrorIs(t, p.Err(), device.ErrClosed)
	_, err = a.Peer(b.Address()).Call(short(t), methodEcho, nil)
	require.ErrorIs(t, err, device.ErrClosed)
	_, err = a.Connect(short(t), b.addr.TCP[0])
	require.ErrorIs(t, err, device.ErrClosed)
}

func TestListenersCloseWithTheLastChannel(t *testing.T) {
	a, b := pair(t, ChannelConfig{})
	require.NoError(t, b.e.Close())
	_, err := b.e.OpenChannel(ChannelConfig{})
	require.ErrorIs(t, err, device.ErrClosed)
	echoes(t, connect(t, a, b.addr.TCP[0]))
	require.NoError(t, b.Close())
	_, err = Dial(short(t), "unix", b.addr.Unix)
	require.ErrorIs(t, err, ErrAbsent)
}

// A peer is never the process that has taken over its port.
func TestRestartAtTheSamePort(t *testing.T) {
	a, b := pair(t, ChannelConfig{OnlyTCP: true})
	p, unused := connect(t, a, b.addr.TCP[0]), a.Peer(b.e.Address())
	require.NoError(t, b.Close())
	require.NoError(t, b.e.Close())
	channel(t, listen(t, Config{Listen: b.addr.TCP}), ChannelConfig{})
	for _, old := range []*Peer{p, unused} {
		_, err := old.Call(short(t), methodEcho, nil)
		require.ErrorIs(t, err, device.ErrLost)
		await(t, old.Done())
	}
	echoes(t, connect(t, a, b.addr.TCP[0]))
}

func TestConnectErrors(t *testing.T) {
	a, b := pair(t, ChannelConfig{})
	fails := func(at string, want error, text string) {
		t.Helper()
		_, err := a.Connect(short(t), at)
		require.ErrorIs(t, err, want)
		require.ErrorContains(t, err, at)
		require.ErrorContains(t, err, text)
	}
	fails("127.0.0.1:1", ErrAbsent, "not running")
	fails(listen(t, Config{}).addr.TCP[0], ErrAbsent, "another job")
	web := httptest.NewServer(nil)
	defer web.Close()
	fails(web.Listener.Addr().String(), ErrProtocol, "HTTP/1.1 400")
	fails(fakeServer(t, func(net.Conn) {}), ErrProtocol, "closes the connection")
	fails(channel(t, listen(t, Config{}), ChannelConfig{Keys: OneKey([]byte("other"))}).addr.TCP[0], ErrSecret, "SERRY_SECRET")
	fails(channel(t, listen(t, Config{}), ChannelConfig{Keys: OneKey([]byte{})}).addr.TCP[0], ErrSecret, "has no key")

	_, err := a.Connect(within(t, 100*time.Millisecond), fakeServer(t, func(c net.Conn) { _, _ = io.Copy(io.Discard, c) }))
	require.ErrorIs(t, err, context.DeadlineExceeded)
	_, err = a.Connect(short(t), "node7")
	require.ErrorContains(t, err, "want host:port")
	_, err = Open(short(t), Config{Listen: []string{"lo", b.addr.TCP[0]}})
	require.ErrorIs(t, err, syscall.EADDRINUSE)
	require.ErrorContains(t, err, "choose another")
}

func TestPaths(t *testing.T) {
	a := channel(t, listen(t, Config{}), ChannelConfig{})
	paths := func(change func(*Address), dialled string) (all []string) {
		to := a.Address()
		to.Unix, to.TCP = "@u", []string{"192.0.2.1:1", "127.0.0.1:2", "[::1]:3"}
		change(&to)
		for _, p := range newRouter(a, to, dialled).paths {
			all = append(all, p.address)
		}
		return all
	}
	far := func(a *Address) { a.Host++; a.Network++ }
	tcp := []string{"192.0.2.1:1", "127.0.0.1:2", "[::1]:3"}
	require.Equal(t, append([]string{"@u"}, tcp...), paths(func(*Address) {}, ""))
	require.Equal(t, tcp, paths(func(a *Address) { a.User++ }, ""))
	require.Equal(t, tcp, paths(func(a *Address) { a.OnlyTCP = true }, tcp[1]))
	require.Equal(t, tcp[:1], paths(far, ""))
	require.Equal(t, []string{"127.0.0.1:9"}, paths(far, "127.0.0.1:9"))

	to := a.Address()
	far(&to)
	_, err := a.Peer(to).Call(short(t), methodEcho, nil)
	require.ErrorContains(t, err, "only on loopback")
}

func TestIPv6AndWildcard(t *testing.T) {
	a := channel(t, listen(t, Config{}), ChannelConfig{OnlyTCP: true})
	b := channel(t, listen(t, Config{Listen: []string{"0.0.0.0"}, Via: "127.0.0.1:1"}), ChannelConfig{})
	require.True(t, strings.HasPrefix(b.addr.TCP[0], "127.0.0.1:"), b.addr.TCP)
	echoes(t, a.Peer(b.Address()))

	l, err := net.Listen("tcp", "[::1]:0")
	if err != nil {
		t.Skip(err)
	}
	l.Close()
	b = channel(t, listen(t, Config{Listen: []string{"::1", "127.0.0.1"}}), ChannelConfig{})
	require.True(t, strings.HasPrefix(b.addr.TCP[0], "[::1]:"), b.addr.TCP)
	echoes(t, a.Peer(b.Address()))
	echoes(t, connect(t, a, b.addr.TCP[1]))
}

// testTLS returns a configuration that has and trusts a certificate for 127.0.0.1.
func testTLS() *tls.Config {
	web := httptest.NewTLSServer(nil)
	defer web.Close()
	roots := x509.NewCertPool()
	roots.AddCert(web.Certificate())
	return &tls.Config{Certificates: web.TLS.Certificates, RootCAs: roots}
}

func TestTLS(t *testing.T) {
	cfg := testTLS()
	a, b := pair(t, ChannelConfig{TLS: cfg, OnlyTCP: true})
	at := b.addr.TCP[0]
	echoes(t, connect(t, a, at))
	echoes(t, b.Peer(a.Address()))
	plain := ChannelConfig{ID: [16]byte{9}}
	channel(t, b.e, plain)
	echoes(t, connect(t, channel(t, a.e, plain), at))

	without := channel(t, listen(t, Config{}), ChannelConfig{})
	_, err := without.Connect(short(t), at)
	require.ErrorContains(t, err, "only one side is set to use TLS")
	_, err = a.Connect(short(t), without.addr.TCP[0])
	require.ErrorContains(t, err, "both sides use TLS")
	_, err = channel(t, listen(t, Config{}), ChannelConfig{TLS: &tls.Config{RootCAs: x509.NewCertPool()}}).Connect(short(t), at)
	require.ErrorContains(t, err, "unknown authority")

	strict := cfg.Clone()
	strict.ClientAuth, strict.ClientCAs = tls.RequireAndVerifyClientCert, x509.NewCertPool()
	_, err = a.Connect(short(t), channel(t, listen(t, Config{}), ChannelConfig{TLS: strict}).addr.TCP[0])
	require.Error(t, err)
}
