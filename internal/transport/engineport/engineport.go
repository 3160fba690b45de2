// Package engineport is what package transfer offers to the rest of serry beyond its public API.
// Package transfer sets the variables. An engine is a *transfer.Engine, and a peer a *transfer.Peer.
package engineport

import (
	"context"
	"time"

	"github.com/serry-project/serry/device"
)

// MaxTransfer is the longest that a batch of Transfer may take, although the peer is not silent.
const MaxTransfer = 10 * time.Minute

// Patience says after how much silence of its peer a batch times out.
type Patience struct {
	Limit time.Duration
	// Extend, if set, is called when the limit is reached, and returns how much longer to wait. It
	// is then called again. It may block briefly.
	Extend func(ctx context.Context, silence time.Duration) time.Duration
}

var (
	// Handle makes an engine answer calls, with the engine's authentication. The handler may block
	// until its context ends, and its error reaches the caller as text.
	Handle func(engine any, handler func(ctx context.Context, request []byte) ([]byte, error))
	// Call sends a request to a peer's handler, which gets patience as its timeout. The call goes on
	// for longer while the peer delivers bytes of any answer or batch, up to MaxTransfer.
	Call func(ctx context.Context, peer any, request []byte, patience time.Duration) ([]byte, error)

	// Transfer is Peer.Transfer for requests of one direction, whose local memory need not be
	// registered. It goes on while the peer delivers bytes of this batch or of another.
	Transfer func(ctx context.Context, peer any, requests []device.Request, patience Patience) error
	// Silence returns for how long a peer has delivered nothing, and whether a batch waits for it.
	Silence func(peer any, op device.Op) (d time.Duration, waiting bool)

	// Age returns the age of the youngest of a peer's engine and its regions with the given keys, at
	// some moment during the call. A peer of release 0.4.0 does not tell, and counts as very old.
	Age func(ctx context.Context, peer any, keys []device.Key) (time.Duration, error)
)
