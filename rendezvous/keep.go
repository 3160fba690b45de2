package rendezvous

import (
	"context"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/fork"
)

// How a member comes back to a server that was lost.
const (
	keepPauseMin = 50 * time.Millisecond // between two tries; it doubles
	keepPauseMax = 2 * time.Second
	keepTime     = 10 * time.Second // for register
)

// Keep has register called with the store that e describes, now and whenever its server was away and is back, until ctx
// ends: a server that was started again has forgotten everything. It waits for the end of a connection, which costs
// nothing, and tries again later if register fails. Where the ranks serve the store themselves one that lives goes on with
// that, if the address is its host's.
func (e Env) Keep(ctx context.Context, register func(context.Context, Store) error) {
	serveAt := ""
	if _, addr, _ := strings.Cut(e.Rendezvous, "://"); e.Served {
		if serveAt = addr; e.LocalSize != e.Size {
			serveAt = reachable(addr)
		}
	}
	keep(ctx, e.Rendezvous, e.view, serveAt, register)
}

// Keeper is Keep for a store that others serve, of which only this is known: tcp:// or torch://host:port/prefix, where prefix is what
// its keys have and may be empty.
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

// keep serves the store itself at serveAt, unless that is empty, when no server answers.
func keep(ctx context.Context, rawURL string, view func(Store) Store, serveAt string, register func(context.Context, Store) error) {
	scheme, addr, err := parseURL(rawURL)
	if err != nil || scheme != "tcp" && scheme != "torch" {
		return // what is in a directory stays there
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
			if server, err = Listen(ctx, serveAt, nil); err == nil {
				continue
			}
			server = nil // another rank was first, or the address is not ours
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
		case <-time.After(pause/2 + time.Duration(fork.Rand.Int64N(int64(pause)))): // all members have lost it at the same moment
		}
	}
}

// tell calls register with a store of its own: one that was opened before belongs to the server that is lost.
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

// visitOnce connects to a server, of ours or of torch, if there is one now. Both answer torch's protocol.
func probeServer(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := dialOnce(ctx, addr, torchTime, torchGreet)
	if err != nil {
		return nil, err
	}
	if c, ok := conn.(*net.TCPConn); ok { // else the death of its host is noticed after minutes
		_ = c.SetKeepAliveConfig(net.KeepAliveConfig{Enable: true, Idle: 5 * time.Second, Interval: time.Second, Count: 5})
	}
	return conn, nil
}

// awaitEnd returns when the other side of a connection on which nothing comes has ended, or ctx has.
func awaitClose(ctx context.Context, conn net.Conn) {
	defer interruptOnDone(ctx, conn)()
	_, _ = conn.Read(make([]byte, 1))
}
