// Package engineport is what package transfer offers to internal/weights beyond its public API: one request/response method on the
// engine's channel, with the engine's authentication. Package transfer sets the variables.
package engineport

import "context"

var (
	// Handle makes a *transfer.Engine answer calls. The handler may block until its context ends, and its error reaches the caller as text.
	Handle func(engine any, handler func(ctx context.Context, request []byte) ([]byte, error))
	// Call sends a request to a *transfer.Peer.
	Call func(ctx context.Context, peer any, request []byte) ([]byte, error)
)
