package session

import (
	"sync"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/internal/protocol"
)

// holds tracks the open holds of a session. A hold is the number under which the master keeps the leases or reserved space of one call.
type holds struct {
	released chan struct{} // signals that ended is no longer empty

	mu        sync.Mutex
	newest    uint64
	open      map[uint64]struct{}
	ended     []uint64 // released holds that the master has not been told about
	signalled bool
	abandoned bool
}

func (h *holds) init() { h.open, h.released = map[uint64]struct{}{}, make(chan struct{}, 1) }

// NewHold returns a new hold for a Lookup or a Begin. Heartbeats renew it until Release or Forget.
func (s *Session) NewHold() uint64 {
	h := &s.holds
	h.mu.Lock()
	defer h.mu.Unlock()
	h.newest++
	h.open[h.newest] = struct{}{}
	return h.newest
}

// Forget stops renewing a hold that the master has probably ended already, as it does after a Commit. If not, the next heartbeat ends it.
func (s *Session) Forget(hold uint64) {
	h := &s.holds
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.open, hold)
}

// Release ends a hold. The next request carries that to the master.
func (s *Session) Release(hold uint64) {
	h := &s.holds
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.open, hold)
	h.ended = append(h.ended, hold)
	if !h.signalled {
		h.signalled = true
		h.released <- struct{}{}
	}
}

// unreported reports whether some ended holds have not been sent to the master yet. Call it after each receive from h.released.
func (h *holds) unreported() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.signalled = false
	return len(h.ended) > 0
}

// encodeHeader appends the header of a request, including the holds that have ended since the last one.
func (h *holds) encodeHeader(e *codec.Encoder, header protocol.Header) {
	h.mu.Lock()
	defer h.mu.Unlock()
	header.Released, h.ended = h.ended, h.ended[:0]
	header.Encode(e)
}

// abandon makes later heartbeats end all holds.
func (h *holds) abandon() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.abandoned = true
}

// encode appends the arguments of a heartbeat, and reports whether they renew the holds.
func (h *holds) encode(e *codec.Encoder) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	e.U64(h.newest)
	if h.abandoned {
		e.U32(0)
		return false
	}
	e.U32(uint32(len(h.open)))
	for id := range h.open {
		e.U64(id)
	}
	return true
}
