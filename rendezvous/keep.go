package rendezvous

import (
	"context"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/fork"
)

// These control how a member registers again after the server was lost.
const (
	keepPauseMin = 50 * time.Millisecond // the first pause between two attempts; it then doubles
	keepPauseMax = 2 * time.Second
	keepTime     = 10 * time.Second // the timeout of one call of register
)

// Keep calls register with the store that e describes. It calls it again whenever the connection to the server has been lost and restored,
// because a restarted server has lost all keys. It runs until ctx ends, and retries if register fails. It waits on an idle connection and
// does not poll. If the ranks serve the store themselves, a surviving rank takes over as the server, provided that the address belongs to
// its host. For a store without a server, Keep returns at once.
func (e Env) Keep(ctx context.Context, register func(context.Context, Store) error) {
	serveAt := ""
	if _, addr, _ := strings.Cut(e.Rendezvous, "://"); e.Served {
		serveAt = addr
		if e.LocalSize != e.Size {
			serveAt = reachable(addr)
		}
	}
	keep(ctx, e.Rendezvous, e.view, serveAt, register)
}

// Keeper returns a function like [Env.Keep] for a store that another process serves. rawURL is tcp://host:port/prefix or
// torch://host:port/prefix. The prefix of the keys may be empty.
func Keeper(rawURL string) (func(ctx context.Context, register func(context.Context, Store) error), error) {
	head, rest, _ := strings.Cut(rawURL, "://")
	addr, prefix, _ := strings.Cut(rest, "/")
	server := head + "://" + addr
	if scheme, _, err := parseURL(server); err != nil {
		return nil, &Error{Store: rawURL, Op: "keep", Err: err, Hint: hintURL}
	} else if scheme != "tcp" && scheme != "torch" {
		return nil, &Error{Store: rawURL, Op: "keep", Err: fmt.Errorf("%w: want tcp:// or torch://", ErrBadURL)}
	}
	return func(ctx context.Context, register func(context.Context, Store) error) {
		keep(ctx, server, func(s Store) Store { return Prefix(s, prefix) }, "", register)
	}, nil
}

// keep implements Keep. If no server answers and serveAt is not empty, it tries to serve the store at that address.
func keep(ctx context.Context, rawURL string, view func(Store) Store, serveAt string, register func(context.Context, Store) error) {
	scheme, addr, err := parseURL(rawURL)
	if err != nil || scheme != "tcp" && scheme != "torch" {
		return // other stores have no server that could restart
	}
	var server *Server
	defer func() {
		if server != nil {
			_ = server.Close()
		}
	}()
	for pause := keepPauseMin; ctx.Err() == nil; pause = min(2*pause, keepPauseMax) {
		conn, err := probeServer(ctx, addr)
		if err != nil && serveAt != "" && server == nil {
			server, err = Listen(ctx, serveAt, nil)
			if err == nil {
				continue
			}
			server = nil // another rank has taken over first, or the address does not belong to this host
		}
		if conn != nil {
			if registerOnce(ctx, rawURL, view, register) == nil {
				pause = keepPauseMin
				awaitClose(ctx, conn)
			}
			_ = conn.Close()
		}
		select {
		case <-ctx.Done():
		case <-time.After(pause/2 + time.Duration(fork.Rand.Int64N(int64(pause)))): // add jitter, because all members lose the server at the same moment
		}
	}
}

// registerOnce calls register with a newly opened store, because an older handle is bound to the lost server.
func registerOnce(ctx context.Context, rawURL string, view func(Store) Store, register func(context.Context, Store) error) error {
	ctx, cancel := context.WithTimeout(ctx, keepTime)
	defer cancel()
	s, err := Open(ctx, rawURL)
	if err != nil {
		return err
	}
	defer func() { _ = s.Close() }()
	return register(ctx, view(s))
}

// probeServer makes one attempt to connect to the server. It uses torch's protocol, which both kinds of server answer.
func probeServer(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := dialOnce(ctx, addr, torchTime, torchGreet)
	if err != nil {
		return nil, err
	}
	if c, ok := conn.(*net.TCPConn); ok { // without keepalives, the failure of its host would go unnoticed for minutes
		_ = c.SetKeepAliveConfig(net.KeepAliveConfig{Enable: true, Idle: 5 * time.Second, Interval: time.Second, Count: 5})
	}
	return conn, nil
}

// awaitClose waits until the server closes an idle connection, or ctx ends.
func awaitClose(ctx context.Context, conn net.Conn) {
	defer interruptOnDone(ctx, conn)()
	_, _ = conn.Read(make([]byte, 1))
}
