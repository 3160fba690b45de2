package device

import (
	"context"
	"errors"
)

// Op is the direction of a one-sided request.
type Op uint8

// The directions.
const (
	Read  Op = iota // from the peer's region into local memory
	Write           // from local memory into the peer's region
)

// Request moves len(Local) bytes between local memory and a peer's region, from Offset on.
type Request struct {
	Op     Op
	Key    Key
	Offset uint64
	Local  []byte
}

// Completion is the outcome of one Post.
type Completion struct {
	ID uint64
	// Err is nil if all bytes have reached their destination. Otherwise the contents of the destinations are unspecified, but never include
	// bytes from outside the regions. Err then wraps ErrKey, ErrRange, ErrAccess, ErrLost or ErrClosed, or describes a local problem that
	// may be temporary. It also wraps ErrMayLand if a write may still reach the peer's memory.
	Err error
}

// ErrMayLand means that an unfinished write may still change the peer's memory, because the peer has not confirmed that it has stopped.
var ErrMayLand = errors.New("remote writes may still land")

// Remote gives one-sided access to the regions of one peer. It connects on first use, replaces broken connections, and retries the requests
// that were in flight on them. Requests to a peer that does not answer stay pending until they are drained. It is safe for concurrent use.
type Remote interface {
	// NewQueue returns an empty queue. Queues share the connections, and need not be closed.
	NewQueue() Queue
	// Map maps a region read-only. The error wraps errors.ErrUnsupported unless the peer is on this host and the region's Span
	// is Shared. The mapping outlives the key, so the reader must have its own means of validating what it reads.
	Map(ctx context.Context, key Key) (b []byte, unmap func(), err error)
	// Caps describes the transport that is in use.
	Caps() Caps
	// Close ends the connections. Pending work completes with ErrClosed. It is idempotent.
	Close() error
}

// Queue carries one-sided requests to one peer. Requests are not ordered, within a Post or between two. Its methods are not safe for
// concurrent use, and allocate nothing in a steady state.
type Queue interface {
	// Post starts the requests, which complete together under id. The slice and the local memory belong to the queue until Poll
	// has returned the completion, or Drain has returned. Post waits for no peer. Work may need Poll or Arm to make progress.
	Post(id uint64, requests []Request)
	// Poll stores completions in done and returns their number. It waits for no peer.
	Poll(done []Completion) int
	// Arm arranges for wake to be called once, from any goroutine, when Poll has a completion to return, or immediately if it has one now.
	// A later Arm replaces wake. wake must not block or call the queue.
	Arm(wake func())
	// Drain cancels all work and discards its completions. When it returns, local memory is not touched again, and the queue is
	// empty and can be used again. It waits for the peer only to confirm that unfinished writes have ended, until ctx is done,
	// and returns ErrMayLand if the peer did not.
	Drain(ctx context.Context) error
}
