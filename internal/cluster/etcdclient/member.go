package etcdclient

import (
	"cmp"
	"context"
	"crypto/tls"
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

// member is one member of the etcd cluster, with a client that talks only to that member. The client is created on first use.
type member struct {
	client     *Client
	address    string
	maxBackoff time.Duration // the time between attempts to reconnect; 0 means reconnectEvery

	mu   sync.Mutex
	etcd *clientv3.Client

	problem atomic.Pointer[error] // why the last connection failed; the library hides that behind a timeout
}

// reconnectEvery replaces gRPC's backoff, which grows to two minutes. A vote at the witness has only a fraction of a second.
const reconnectEvery = time.Second

func (m *member) connect() (*clientv3.Client, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.etcd != nil {
		if conn := m.etcd.ActiveConnection(); conn.GetState() == connectivity.TransientFailure {
			conn.ResetConnectBackoff() // reconnect now, because the caller cannot wait for the backoff
		}
		return m.etcd, nil
	}
	pause := cmp.Or(m.maxBackoff, reconnectEvery)
	c, creds, scheme := m.client, insecure.NewCredentials(), "http://"
	var secure *tls.Config
	if c.tls != nil {
		secure = c.tls.Client()
		creds, scheme = credentials.NewTLS(secure), "https://"
	}
	dial := []grpc.DialOption{
		grpc.WithContextDialer(m.dial), grpc.WithTransportCredentials(handshake{creds, m}),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{BaseDelay: pause, Multiplier: 1, Jitter: 0.2, MaxDelay: pause}, MinConnectTimeout: c.cfg.Timeout,
		}),
	}
	if c.cfg.Password != "" {
		dial = append(dial, loginOptions(c.cfg.User, c.cfg.password)...)
	}
	etcd, err := clientv3.New(clientv3.Config{
		Endpoints: []string{scheme + m.address}, TLS: secure,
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
		_ = m.etcd.Close() // the only error is that the client's context has ended
	}
}

func (m *member) setProblem(err error) { m.problem.Store(&err) }

func (m *member) reason() error {
	if err := m.problem.Load(); err != nil {
		return *err
	}
	return nil
}

func (m *member) dial(ctx context.Context, addr string) (net.Conn, error) {
	c, err := (&net.Dialer{Control: fork.Control}).DialContext(ctx, "tcp", addr)
	if err != nil { // success does not clear the problem, since the server has not answered yet
		m.setProblem(err)
	}
	return c, err
}

// handshake wraps the transport credentials, to record TLS failures in member.problem.
type handshake struct {
	credentials.TransportCredentials
	m *member
}

func (h handshake) ClientHandshake(ctx context.Context, name string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if files := h.m.client.tls; files != nil { // they may have been renewed
		h.TransportCredentials = credentials.NewTLS(files.Client())
	}
	c, info, err := h.TransportCredentials.ClientHandshake(ctx, name, raw)
	if err != nil {
		h.m.setProblem(fmt.Errorf("%w: %w", errServerClosed, err))
		return c, info, err
	}
	return &watchedConn{Conn: c, m: h.m}, info, nil
}

func (h handshake) Clone() credentials.TransportCredentials {
	return handshake{h.TransportCredentials.Clone(), h.m}
}

// errServerClosed means that the server closed the connection before it answered. Servers do that, often without a reason, when they reject the
// client's certificate or its TLS settings.
var errServerClosed = errors.New("the server closed the connection")

// watchedConn wraps a connection to record its errors in member.problem. A read or write error before the server's first frame is recorded as
// errServerClosed. heard counts the bytes received.
type watchedConn struct {
	net.Conn
	m     *member
	heard atomic.Int64
}

func (c *watchedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if c.heard.Add(int64(n)) >= frameHeaderSize && n > 0 {
		c.m.setProblem(nil)
	}
	return n, c.ended(err)
}

// frameHeaderSize is the size of an HTTP/2 frame header, which is the least that a working server sends. Anything shorter is a TLS alert.
const frameHeaderSize = 9

func (c *watchedConn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	return n, c.ended(err)
}

func (c *watchedConn) ended(err error) error {
	switch {
	case err == nil || errors.Is(err, net.ErrClosed):
	case c.heard.Load() < frameHeaderSize:
		c.m.setProblem(fmt.Errorf("%w: %w", errServerClosed, err))
	default:
		c.m.setProblem(err)
	}
	return err
}
