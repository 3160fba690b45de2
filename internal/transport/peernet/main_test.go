package peernet

import (
	"context"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/serry-project/serry/internal/testing/harness"
)

type leakChecked struct{ *testing.M }

func (m leakChecked) Run() int {
	code := m.M.Run()
	if err := goleak.Find(); code == 0 && err != nil {
		println(err.Error())
		return 1
	}
	return code
}

func TestMain(m *testing.M) { harness.Main(leakChecked{m}, programs) }

const (
	patience   = 30 * time.Second
	methodEcho = 1
)

var testID = [16]byte{1, 2, 3}

func short(t testing.TB) context.Context { return within(t, patience) }

func within(t testing.TB, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	t.Cleanup(cancel)
	return ctx
}

func await[T any](t testing.TB, c <-chan T) (v T) {
	t.Helper()
	select {
	case v = <-c:
	case <-time.After(patience):
		t.Fatal("timed out")
	}
	return v
}

func listen(t testing.TB, cfg Config) *Endpoint {
	e, err := Open(short(t), cfg)
	require.NoError(t, err)
	t.Cleanup(func() { _ = e.Close() })
	return e
}

func echo(_ context.Context, _ Address, request []byte) ([]byte, error) { return request, nil }

// channel opens a channel that answers methodEcho.
func channel(t testing.TB, e *Endpoint, cfg ChannelConfig) *Channel {
	if cfg.ID == [16]byte{} {
		cfg.ID = testID
	}
	if cfg.Keys == nil && !cfg.Secret.IsSet() {
		cfg.Keys = OneKey([]byte("key"))
	}
	c, err := e.OpenChannel(cfg)
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	c.Handle(methodEcho, echo)
	return c
}

func pair(t testing.TB, cfg ChannelConfig) (a, b *Channel) {
	return channel(t, listen(t, Config{}), cfg), channel(t, listen(t, Config{}), cfg)
}

func connect(t testing.TB, c *Channel, at string) *Peer {
	t.Helper()
	p, err := c.Connect(short(t), at)
	require.NoError(t, err)
	return p
}

func echoes(t testing.TB, p *Peer) {
	t.Helper()
	got, err := p.Call(short(t), methodEcho, []byte("hello"))
	require.NoError(t, err)
	require.Equal(t, "hello", string(got))
}

// fakeServer passes every connection to fn, and closes it afterwards or when the test ends.
func fakeServer(t testing.TB, fn func(net.Conn)) (at string) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	running := newTasks()
	running.start(func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			running.serve(c, func() {
				defer c.Close()
				fn(c)
			})
		}
	})
	t.Cleanup(func() {
		l.Close()
		running.stop(nil)
	})
	return l.Addr().String()
}

// cable forwards connections, and can silently drop their bytes or corrupt one.
type cable struct {
	at        string
	cut, flip atomic.Bool
}

func newCable(t testing.TB, to string) *cable {
	k := &cable{}
	k.at = fakeServer(t, func(c net.Conn) {
		far, err := net.Dial("tcp", to)
		if err != nil {
			return
		}
		var both sync.WaitGroup
		both.Go(func() { k.forward(far, c) })
		k.forward(c, far)
		both.Wait()
	})
	return k
}

func (k *cable) forward(to io.WriteCloser, from io.Reader) {
	defer to.Close()
	for b := make([]byte, 64<<10); ; {
		n, err := from.Read(b)
		if err != nil {
			return
		}
		if k.flip.Swap(false) {
			b[n-1] ^= 1
		}
		if !k.cut.Load() {
			_, _ = to.Write(b[:n])
		}
	}
}
