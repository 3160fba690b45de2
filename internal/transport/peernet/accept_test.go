package peernet

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Connections that never authenticate are closed to make room, whether or not they have sent a hello.
func TestIdleConnectionsMakeRoom(t *testing.T) {
	for _, greeted := range []bool{false, true} {
		var u pendingHandshakes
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

func TestListen(t *testing.T) {
	for _, c := range []struct{ listen, via, want string }{
		{"", "", "127.0.0.1:0"},
		{"lo", "", "127.0.0.1:0"},
		{"127.0.0.1:1234", "", "127.0.0.1:1234"},
		{"[::1]", "", "[::1]:0"},
		{"::1", "", "[::1]:0"},
		{"", "127.0.0.1:80", "127.0.0.1:0"},
		{"0.0.0.0", "", "0.0.0.0:0"},
		{"::", "", "[::]:0"},
		{"no-such-interface", "", ""},
	} {
		got, err := listenHost(c.listen, c.via)
		if got != c.want || (err != nil) != (c.want == "") {
			t.Errorf("listen %q via %q: %q, %v", c.listen, c.via, got, err)
		}
	}
}

// exchange sends bytes to a listener and returns all that comes back.
func exchange(t *testing.T, at string, b []byte) []byte {
	c, err := net.Dial("tcp", at)
	require.NoError(t, err)
	defer c.Close()
	require.NoError(t, c.SetDeadline(time.Now().Add(patience)))
	_, err = c.Write(b)
	require.NoError(t, err)
	got, _ := io.ReadAll(c)
	return got
}

// A refusal tells a client that lacks the channel's ID or its session nothing about them.
func TestRefusalDisclosesNothing(t *testing.T) {
	c := channel(t, listen(t, Config{}), ChannelConfig{BySession: true})
	for _, h := range []hello{{}, {channel: testID}, {channel: testID, want: c.addr.Nonce}, {want: c.addr.Session}} {
		h.kind = kindCalls
		got := exchange(t, c.addr.TCP[0], message(msgHello, h.encode()))
		require.Equal(t, message(msgRefuse, append([]byte{byte(NotHere)}, errNotHere.Error()...)), got)
	}
}

func TestVersion(t *testing.T) {
	c := channel(t, listen(t, Config{}), ChannelConfig{})
	other := message(msgHello, make([]byte, 200))
	other[8], other[9] = 7, 3
	want := fmt.Sprintf("version 7.3, this process uses %d.%d", versionMajor, versionMinor)
	got := exchange(t, c.addr.TCP[0], other)
	require.Contains(t, string(got), want)
	require.Equal(t, message(msgRefuse, nil)[:12], got[:12])

	_, err := c.Connect(short(t), fakeServer(t, func(c net.Conn) {
		_, _ = c.Write(other)
		_, _ = io.Copy(io.Discard, c)
	}))
	require.ErrorContains(t, err, want)
	require.NotErrorIs(t, err, ErrProtocol)
}

// Garbage and silence on the listeners keep no peer out.
func TestStrangers(t *testing.T) {
	a, b := pair(t, ChannelConfig{})
	ad := b.Address()
	r := rand.New(rand.NewPCG(1, 2))
	for i := range 100 {
		network, at := "tcp", ad.TCP[0]
		if i%2 == 0 {
			network, at = "unix", ad.Unix
		}
		c, err := net.Dial(network, at)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		switch i % 5 {
		case 0:
			_, _ = c.Write([]byte("GET / HTTP/1.1\r\n\r\n"))
		case 1:
			b := make([]byte, 5000)
			for i := range b {
				b[i] = byte(r.Uint32())
			}
			_, _ = c.Write(b)
		case 2: // well-formed up to somewhere
			b := message(msgHello, make([]byte, 100))
			_, _ = c.Write(b[:r.IntN(len(b))])
		case 3:
			b := message(msgHello, nil)
			b[12], b[13], b[14], b[15] = 255, 255, 255, 255
			_, _ = c.Write(b)
		default: // silent
		}
	}
	echoes(t, connect(t, a, ad.TCP[0]))
	echoes(t, a.Peer(ad))
}

func TestForeignConnections(t *testing.T) {
	a, b := pair(t, ChannelConfig{})
	at := b.addr.TCP[0]
	require.Contains(t, string(exchange(t, at, []byte("GET / HTTP/1.1\r\n"))), "is not a serry process")
	b.e.HandleForeign(func(c net.Conn) {
		defer c.Close()
		_, _ = io.CopyN(c, c, 9)
	})
	for _, first := range []string{"123456789", "serry\r\nxx", "\x16\x03\x01\x00\x00\x00\x00\x00x"} {
		require.Equal(t, first, string(exchange(t, at, []byte(first))))
	}
	echoes(t, connect(t, a, at))

	running := make(chan struct{})
	b.e.HandleForeign(func(c net.Conn) {
		_, _ = c.Read(make([]byte, 1)) // a close with unread bytes would be a reset
		close(running)
		_, _ = io.Copy(io.Discard, c)
	})
	c, err := net.Dial("tcp", at)
	require.NoError(t, err)
	defer c.Close()
	_, err = c.Write([]byte("x"))
	require.NoError(t, err)
	await(t, running)
	require.NoError(t, b.e.Close())
	require.NoError(t, c.SetDeadline(time.Now().Add(patience)))
	_, err = c.Read(make([]byte, 1))
	require.ErrorIs(t, err, io.EOF)
}

// FuzzHandshake lets a stranger say anything to an acceptor and to a dialler.
func FuzzHandshake(f *testing.F) {
	c := channel(f, listen(f, Config{}), ChannelConfig{})
	h := hello{kind: kindCalls, channel: testID, session: [16]byte{1}, name: "x"}
	f.Add(message(msgHello, h.encode()))
	f.Add(append(message(msgHello, h.encode()), message(msgProof, make([]byte, 100))...))
	f.Add(message(msgRefuse, nil))
	f.Add([]byte("GET / HTTP/1.1\r\n\r\n"))
	f.Fuzz(func(t *testing.T, in []byte) {
		classify(in)
		for _, dial := range []bool{false, true} {
			a, b := net.Pipe()
			go func() {
				go func() { _, _ = io.Copy(io.Discard, b) }()
				_, _ = b.Write(in)
				b.Close()
			}()
			var err error
			if dial {
				_, err = c.OpenStream(context.Background(), a, kindCalls, [16]byte{})
			} else {
				_, err = newStream(context.Background(), a).accept(c.e, protection{}, func() {})
			}
			require.Error(t, err, "accepted without the key")
			a.Close()
		}
	})
}

func FuzzParseAddress(f *testing.F) {
	f.Add(Address{Hostname: "h", Unix: "@u", TCP: []string{"[::1]:1", "b:2"}, Name: "n", OnlyTCP: true}.Encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		if a, err := ParseAddress(b); err == nil {
			again, err := ParseAddress(a.Encode())
			require.NoError(t, err)
			require.Equal(t, a, again)
		}
	})
}
