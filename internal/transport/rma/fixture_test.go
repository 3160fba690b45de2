package rma

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http/httptest"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/transport/region"
)

// target is a Server behind listeners.
type target struct {
	t      testing.TB
	table  *region.Table
	server *Server

	mu        sync.Mutex
	listeners []net.Listener
	conns     []net.Conn

	goroutines sync.WaitGroup // of the server
}

func newTarget(t testing.TB, o Options) *target {
	x := &target{t: t, table: region.NewTable()}
	x.server = NewServer(x.table, o)
	t.Cleanup(func() {
		x.end()
		if o.Rails != nil || gpu.Loaded() { // they are closed next, and GPU memory is freed
			x.goroutines.Wait()
		}
	})
	return x
}

func (x *target) register(b []byte) device.Key {
	key, err := x.table.Register(device.Span{Bytes: b}, device.RemoteRead|device.RemoteWrite)
	require.NoError(x.t, err)
	return key
}

func (x *target) listen(network string, serve func(net.Conn)) net.Addr {
	address := "127.0.0.1:0"
	if network == "unix" {
		address = filepath.Join(x.t.TempDir(), "s")
	}
	l, err := net.Listen(network, address)
	require.NoError(x.t, err)
	x.listeners = append(x.listeners, l)
	x.goroutines.Go(func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			x.mu.Lock()
			x.conns = append(x.conns, c)
			x.mu.Unlock()
			x.goroutines.Go(func() { serve(c) })
		}
	})
	return l.Addr()
}

func (x *target) cut() {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, c := range x.conns {
		_ = c.Close()
	}
	x.conns = nil
}

func (x *target) end() {
	for _, l := range x.listeners {
		_ = l.Close()
	}
	x.server.Close()
	x.cut()
}

// stall stops the server as SIGSTOP would: between two system calls.
func (x *target) stall() func() {
	x.server.mu.Lock()
	var held []*sync.Mutex
	for _, s := range x.server.sessions {
		switch s := s.(type) {
		case *session:
			held = append(held, &s.mu)
		case *peerSession:
			held = append(held, &s.mu)
		}
	}
	for _, mu := range held {
		mu.Lock()
	}
	return func() {
		for _, mu := range held {
			mu.Unlock()
		}
		x.server.mu.Unlock()
	}
}

func pathTo(a net.Addr) Path {
	return Path{Name: a.String(), Dial: func(ctx context.Context) (net.Conn, error) {
		c, err := new(net.Dialer).DialContext(ctx, a.Network(), a.String())
		if errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, syscall.ENOENT) {
			err = fmt.Errorf("%w: %w", device.ErrLost, err)
		}
		return c, err
	}}
}

// route starts a listener for a transport.
func (x *target) route(transport string) Route {
	switch transport {
	case "tcp":
		return Route{Peer: "target", Network: []Path{pathTo(x.listen("tcp", x.server.Serve))}}
	case "tls":
		web := httptest.NewTLSServer(nil) // for its certificate
		defer web.Close()
		plain := pathTo(x.listen("tcp", func(c net.Conn) { x.server.Serve(tls.Server(c, web.TLS)) }))
		return Route{Peer: "target", Network: []Path{{Dial: func(ctx context.Context) (net.Conn, error) {
			c, err := plain.Dial(ctx)
			if err != nil {
				return nil, err
			}
			return tls.Client(c, &tls.Config{InsecureSkipVerify: true}), nil
		}}}}
	}
	path := pathTo(x.listen("unix", x.server.Serve))
	return Route{Peer: "target", SameHost: &path}
}

// proxy is a network path to a target that a test can slow down, silence and corrupt.
type proxy struct {
	silent  sync.RWMutex // bytes are held while it is locked
	delay   atomic.Int64 // for each 32 KiB
	corrupt atomic.Int64 // if positive, the byte after so many is flipped; if negative, one byte in each large read
}

func (x *target) proxied() (*proxy, Path) {
	p, to := new(proxy), x.listen("tcp", x.server.Serve)
	return p, pathTo(x.listen("tcp", func(in net.Conn) {
		out, err := net.Dial("tcp", to.String())
		if err != nil {
			return
		}
		go p.forward(in, out)
		p.forward(out, in)
	}))
}

func (p *proxy) forward(to, from net.Conn) {
	defer to.Close()
	for b := make([]byte, 32<<10); ; {
		n, err := from.Read(b)
		p.silent.RLock()
		time.Sleep(time.Duration(p.delay.Load() * int64(n) / int64(len(b))))
		p.silent.RUnlock()
		if left := p.corrupt.Load(); left < 0 && n > 1000 {
			b[n/2] ^= 1
		} else if left > 0 && p.corrupt.CompareAndSwap(left, max(left-int64(n), 0)) && left <= int64(n) {
			b[left-1] ^= 1
		}
		if _, werr := to.Write(b[:n]); err != nil || werr != nil {
			return
		}
	}
}

// await returns the outcome of a queue's only work.
func await(t testing.TB, q device.Queue) error {
	t.Helper()
	woken, done := make(chan struct{}), make([]device.Completion, 1)
	q.Arm(func() { close(woken) })
	select {
	case <-woken:
	case <-time.After(time.Minute):
		t.Fatal("no completion")
	}
	require.Equal(t, 1, q.Poll(done))
	return done[0].Err
}

func do(t testing.TB, r device.Remote, op device.Op, key device.Key, b []byte) error {
	t.Helper()
	q := r.NewQueue()
	q.Post(1, []device.Request{{Op: op, Key: key, Local: b}})
	return await(t, q)
}
