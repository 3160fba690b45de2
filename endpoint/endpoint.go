// Package endpoint lets several worlds and a transfer engine share one set of listeners. Pass an Endpoint in their Config;
// without one, each opens its own. Every user keeps its own key and connections, so closing one does not disturb the others.
package endpoint

import (
	"context"
	"log/slog"

	"github.com/serry-project/serry/internal/transport/peernet"
)

// Config says where an endpoint listens. The zero value of a field means its default.
type Config struct {
	// Listen has one entry for each network interface to use: a host or the name of an interface, each with an optional ":port". The first
	// entry is the main one. The default host is the local address of the route to Via, or else 127.0.0.1. The hosts 0.0.0.0 and :: listen
	// on all interfaces, and advertise the address of one of them to peers.
	Listen []string
	// Via is the "host:port" of any machine on the network to use. No packet is sent to it.
	Via string
	// SocketDir holds the Unix socket, for containers of one host that share no network namespace (default: an abstract socket).
	SocketDir string
	// Log gets warnings about refused connections (default: nothing is logged).
	Log *slog.Logger
}

// Endpoint is a set of listeners. It is safe for concurrent use.
type Endpoint peernet.Handle

// Open starts to listen. ctx bounds only the call.
func Open(ctx context.Context, cfg Config) (*Endpoint, error) {
	e, err := peernet.Open(ctx, peernet.Config{Listen: cfg.Listen, Via: cfg.Via, SocketDir: cfg.SocketDir, Log: cfg.Log})
	if err != nil {
		return nil, err
	}
	return (*Endpoint)(peernet.NewHandle(e)), nil
}

// Addr returns the "host:port" of the main listener.
func (e *Endpoint) Addr() string { return peernet.Of(e).Address().TCP[0] }

// Close refuses new users. Worlds and engines that are already open keep working, and the listeners close with the last of them. Close is
// idempotent.
func (e *Endpoint) Close() error { return peernet.Of(e).Close() }
