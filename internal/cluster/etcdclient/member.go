package etcdclient

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/serry-project/serry/internal/base/fork"
)

// member is one member of the etcd, and a client that talks to it alone. That client is made at its first use.
type member struct {
	client     *Client
	address    string
	maxBackoff time.Duration // between attempts to reconnect; 0 means reconnectEvery

	mu   sync.Mutex
	etcd *clientv3.Client

	problem atomic.Pointer[error] // why the last connection failed; the library retries, and reports only that the time is up
}

// reconnectEvery replaces gRPC's back-off, which grows to two minutes. A vote has a fraction of a second.
const reconnectEvery = time.Second

func (m *member) connect() (*clientv3.Client, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.etcd != nil {
		if conn := m.etcd.ActiveConnection(); conn.GetState() == connectivity.TransientFailure {
			conn.ResetConnectBackoff() // the caller cannot wait for the next attempt
		}
		return m.etcd, nil
	}
	pause := cmp.Or(m.maxBackoff, reconnectEvery)
	c, creds, scheme := m.client, insecure.NewCredentials(), "http://"
	if c.tls != nil {
		creds, scheme = credentials.NewTLS(c.tls.Clone()), "https://"
	}
	dial := []grpc.DialOption{
		grpc.WithContextDialer(m.dial), grpc.WithTransportCredentials(handshake{creds, m}),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{BaseDelay: pause, Multiplier: 1, Jitter: 0.2, MaxDelay: pause}, MinConnectTimeout: c.cfg.Timeout,
		}),
	}
	if c.cfg.Password != "" {
		dial = append(dial, loginOptions(c.cfg.User, c.cfg.Password)...)
	}
	etcd, err := clientv3.New(clientv3.Config{
		Endpoints: []string{scheme + m.address}, TLS: c.tls,
		Context: c.ctx, DialKeepAliveTime: 10 * time.Second, DialKeepAliveTimeout: 5 * time.Second,
		Logger: zap.NewNop(), MaxUnaryRetries: 1, DialOptions: dial,
	})
	if err == nil {
		m.etcd = etcd
	}
	return etcd, err
}

func (m *member) close() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.etcd != nil {
		_ = m.etcd.Close() // it reports only that its context has ended
	}
}

func (m *member) note(err error) { m.problem.Store(&err) }

func (m *member) reason() error {
	if err := m.problem.Load(); err != nil {
		return *err
	}
	return nil
}

func (m *member) dial(ctx context.Context, addr string) (net.Conn, error) {
	c, err := (&net.Dialer{Control: fork.Control}).DialContext(ctx, "tcp", addr)
	if err != nil { // a connection alone is no answer
		m.note(err)
	}
	return c, err
}

// handshake notes what goes wrong with TLS.
type handshake struct {
	credentials.TransportCredentials
	m *member
}

func (h handshake) ClientHandshake(ctx context.Context, name string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	c, info, err := h.TransportCredentials.ClientHandshake(ctx, name, raw)
	if err != nil {
		h.m.note(fmt.Errorf("%w: %w", errEnded, err))
		return c, info, err
	}
	return &refused{Conn: c, m: h.m}, info, nil
}

func (h handshake) Clone() credentials.TransportCredentials {
	return handshake{h.TransportCredentials.Clone(), h.m}
}

// errEnded: a server that does not like who comes, or how, ends the connection; not always does it say why.
var errEnded = errors.New("the server closed the connection")

// refused notes that a server ended the connection before it said a word, which may be read or found in a write.
type refused struct {
	net.Conn
	m     *member
	heard atomic.Int64
}

func (c *refused) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if c.heard.Add(int64(n)) >= aFrame && n > 0 {
		c.m.note(nil)
	}
	return n, c.ended(err)
}

// aFrame is the least that an HTTP/2 server says; what ends less is an alert of TLS.
const aFrame = 9

func (c *refused) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	return n, c.ended(err)
}

func (c *refused) ended(err error) error {
	switch {
	case err == nil || errors.Is(err, net.ErrClosed):
	case c.heard.Load() < aFrame:
		c.m.note(fmt.Errorf("%w: %w", errEnded, err))
	default:
		c.m.note(err)
	}
	return err
}
