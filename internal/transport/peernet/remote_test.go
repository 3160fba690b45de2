package peernet

import (
	"bytes"
	"fmt"
	"net"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
)

// move runs one request to its completion.
func move(t *testing.T, r device.Remote, request device.Request) error {
	q, done, woken := r.NewQueue(), make([]device.Completion, 1), make(chan struct{}, 1)
	q.Post(1, []device.Request{request})
	for q.Poll(done) == 0 {
		q.Arm(func() { signal(woken) })
		await(t, woken)
	}
	return done[0].Err
}

func TestRemote(t *testing.T) {
	for name, cfg := range map[string]ChannelConfig{"unix": {}, "tcp": {OnlyTCP: true}, "tls": {OnlyTCP: true, TLS: testTLS()}, "self": {}} {
		t.Run(name, func(t *testing.T) {
			a, b := pair(t, cfg)
			if name == "self" {
				b = a
			}
			want, got := bytes.Repeat([]byte("region"), 50_000), make([]byte, 300_000)
			key, err := b.Regions().Register(device.Span{Bytes: want}, device.RemoteRead)
			require.NoError(t, err)
			read := device.Request{Key: key, Local: got}
			p := a.Peer(b.e.Address())
			require.NoError(t, move(t, p.Remote(), read))
			require.True(t, bytes.Equal(want, got))
			if cfg.OnlyTCP {
				require.Equal(t, name, p.Remote().Caps().Name)
			}

			if name != "self" {
				cfg.ID = [16]byte{9}
				other := channel(t, a.e, cfg).Peer(channel(t, b.e, cfg).Address())
				require.ErrorIs(t, move(t, other.Remote(), read), device.ErrKey)
				require.NoError(t, b.Close())
				require.ErrorIs(t, move(t, a.Peer(b.Address()).Remote(), read), device.ErrLost)
			}
			require.NoError(t, p.Close())
			require.ErrorIs(t, move(t, p.Remote(), read), device.ErrClosed)
		})
	}
}

func TestRailsInOneSubnet(t *testing.T) {
	rails := Config{Listen: []string{"127.0.0.2", "127.0.0.3"}}
	a, b := channel(t, listen(t, rails), ChannelConfig{OnlyTCP: true}), channel(t, listen(t, rails), ChannelConfig{})
	r := newRouter(a, b.Address(), "")
	require.Len(t, r.paths, 2)
	for i, p := range r.paths {
		s, err := r.open(short(t), p, kindCalls)
		require.NoError(t, err)
		defer s.Conn.Close()
		require.Equal(t, fmt.Sprint("127.0.0.", 2+i), s.Conn.LocalAddr().(*net.TCPAddr).IP.String())
	}
}
