package rdmapipe

import (
	"errors"
	"sync"

	"github.com/serry-project/serry/device/rdma"
)

// ErrFull says that a Hub takes no more pipes: it has too many, or it is closed.
var ErrFull = errors.New("the completion queue takes no more connections")

// Hub manages the pipes that share one completion queue. It closes the queue when its last pipe is closed. It is safe for concurrent use.
type Hub struct {
	mu     sync.Mutex
	queue  rdma.MessageQueue // nil once it is closed
	pipes  map[uint32]*Pipe
	open   int // the number of pipes, including those being created
	lastID uint32
	armed  bool
	ready  []*Pipe
	events [32]rdma.MessageEvent
}

// NewHub takes ownership of a queue. The caller must then call NewPipe at least once, because only the last pipe's end closes the queue.
func NewHub(q rdma.MessageQueue) *Hub { return &Hub{queue: q, pipes: map[uint32]*Pipe{}} }

// NewPipe returns a pipe that is not connected yet. Ready identifies it by token.
func (h *Hub) NewPipe(token uint64) (*Pipe, error) {
	h.mu.Lock()
	q := h.queue
	if q == nil || h.open == rdma.MaxMessageConns {
		h.mu.Unlock()
		return nil, ErrFull
	}
	h.open++
	h.lastID++
	p := &Pipe{hub: h, id: h.lastID, token: token}
	h.mu.Unlock()

	conn, err := q.NewConn(p.id) // this is slow, so do not hold the lock that the other pipes need
	if err != nil {
		h.remove(p)
		return nil, err
	}
	p.conn = conn
	p.out, p.in = conn.Buffers()
	p.lengths, p.batch = make([]uint32, p.size()), make([]uint32, 0, p.size())
	p.limit, p.posted, p.told = p.size(), p.size(), p.size()

	h.mu.Lock()
	defer h.mu.Unlock()
	h.pipes[p.id] = p
	return p, nil
}

func (h *Hub) remove(p *Pipe) {
	var last rdma.MessageQueue
	h.mu.Lock()
	delete(h.pipes, p.id)
	h.open--
	if h.open == 0 {
		last, h.queue = h.queue, nil
	}
	h.mu.Unlock()
	if last != nil {
		last.Close()
	}
}

// Closed reports whether the last pipe has been closed.
func (h *Hub) Closed() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.queue == nil
}

// Poll passes the queue's events to their pipes, and reports whether any pipe is ready (see Ready). It makes no system call on real
// adapters.
func (h *Hub) Poll() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.poll()
}

func (h *Hub) poll() bool {
	for n := len(h.events); n == len(h.events) && h.queue != nil; {
		var err error
		n, err = h.queue.Poll(h.events[:])
		for i := range n {
			if p := h.pipes[h.events[i].Conn]; p != nil {
				h.pass(p, &h.events[i])
			}
		}
		h.failAll(err)
	}
	return len(h.ready) > 0
}

func (h *Hub) pass(p *Pipe, e *rdma.MessageEvent) {
	if p.handle(e) && !p.ready {
		p.ready, h.ready = true, append(h.ready, p)
	}
}

func (h *Hub) failAll(err error) {
	if err == nil {
		return
	}
	for _, p := range h.pipes {
		h.pass(p, &rdma.MessageEvent{Err: err})
	}
}

// Arm is like Poll, for a caller that is about to sleep: any later event makes the queue's descriptor readable.
func (h *Hub) Arm() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.armed && h.queue != nil {
		h.armed = true
		h.failAll(h.queue.Arm())
	}
	return h.poll()
}

// Acknowledge resets the descriptor after it was readable. Events then cause no interrupt until the next Arm.
func (h *Hub) Acknowledge() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.armed && h.queue != nil && h.queue.Acknowledge() {
		h.armed = false
	}
}

// Ready appends the tokens of the pipes on which Recv or Send may have become able to make progress since the last call.
func (h *Hub) Ready(tokens []uint64) []uint64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, p := range h.ready {
		p.ready, tokens = false, append(tokens, p.token)
	}
	clear(h.ready)
	h.ready = h.ready[:0]
	return tokens
}
