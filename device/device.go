// Package device defines the interfaces between serry and its transports: Link carries frames, and Registry, Remote and Queue give
// one-sided access to memory. Its subpackages implement Link: shm and tcp for real machines, sim on a virtual clock, and faulty as a
// wrapper that injects faults. Package devicetest tests an implementation against these contracts.
//
// Programs normally use packages pg and ep instead.
package device

import (
	"errors"

	"github.com/serry-project/serry/internal/base/wire"
)

// Frame is a header and its payload (len(Payload) == Header.Length, at most wire.MaxPayload).
type Frame struct {
	wire.Header
	Payload []byte

	// Pieces and Cork are inputs of Send that only some links support, such as stream.Link.
	Pieces [][]byte // replaces Payload with a list of slices that is treated as concatenated
	Cork   *Cork    // lets the link delay the write until Cork.Flush

	Loan *Loan // in Send: if set, the link may keep using Payload until the loan ends
	// Buffer is set by Poll if Payload is a pooled buffer's Bytes, which Keep can then take without a copy. A copy of the Frame must not
	// keep this field.
	Buffer *Buffer

	Landing *Landing // in Poll: used by Landing.Offer and Landing.Take
}

// Caps lists what a link can do besides carrying frames. It is a bug to use a capability that is not set.
type Caps struct {
	Name         string // "shm", "tcp", ...: for logs and status
	SharesMemory bool   // each side has mapped the other's shared-memory segment
	OneSidedPut  bool
	OneSidedGet  bool
	MustRegister bool // memory has to be registered before one-sided access
}

// Link connects two processes and carries frames in both directions.
//
// Order: frames arrive in the order of Send, each exactly once, as long as both processes live. A link that loses its connection reconnects
// and resends. A frame that fails its checksum breaks the connection, but does not end the link.
//
// Ownership: Send has copied or written the payload when it returns, unless the payload is lent (Loan). The payload that Poll passes to fn
// is valid until fn returns, unless fn keeps it (Frame.Keep) or it was received into the caller's memory (Landing).
//
// Blocking: no method blocks. Any goroutine may call Send. Only one goroutine at a time may call Poll or Close, or handle events of Fd.
//
// Errors: ErrFull is not a failure, and the caller should send again after Poll has run. Any other error of Send or Poll is final and names
// the peer. It wraps ErrClosed if this side closed the link, and otherwise ErrLost, which suggests that the peer has died but does not
// prove it.
type Link interface {
	// Send queues one frame. It returns ErrFull if the backlog is over its limit (8 MiB). Control frames are never refused.
	Send(f *Frame) error
	// Poll makes progress without blocking: it flushes the backlog, reads what has arrived, and calls fn for each frame. It returns the
	// number of frames delivered. fn must not call Poll or Close.
	Poll(fn func(*Frame)) (int, error)
	// Fd returns the descriptor to wait on, and whether to wait for it to become writable as well as readable. It returns -1 if there is
	// none, as in sim or while reconnecting. The caller should then call Poll again soon.
	Fd() (fd int, write bool)
	// Caps returns the link's capabilities.
	Caps() Caps
	// Close ends the link and discards its backlog. It is idempotent.
	Close() error
}

// The errors of a Link.
var (
	ErrFull   = errors.New("link backlog is full")
	ErrClosed = errors.New("link is closed")
	ErrLost   = errors.New("link is lost")
)
