//go:build linux && cgo

package rdma

// #include "verbs.h"
import "C"

import (
	"fmt"
	"os"
	"sync"
	"syscall"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/fork"
)

// Each new completion queue of a domain is twice as large as the previous, from firstCompletions up to lastCompletions. The sizes are one
// less than a power of two, because mlx5 adds one entry and rounds up.
const (
	firstCompletions = 1<<12 - 1
	lastCompletions  = 1<<15 - 1
)

// completions is a completion queue that several connections of a domain share. After an error every request completes, signalled or not,
// and an overrun would break all of the queue's queue pairs. Each connection therefore reserves an entry for every request that it can
// hold.
//
// The goroutine that polls the queue passes the completions to their connections. The queue raises interrupts only while a connection
// waits.
type completions struct {
	events *os.File      // the completion channel, which it owns
	demand chan struct{} // signalled when a connection begins to wait
	waker  sync.WaitGroup

	mu      sync.Mutex // also guards the results of its connections
	q       *C.struct_verbs_queue
	free    int                       // entries that are not reserved
	conns   map[C.uint64_t]*verbsConn // keyed by the wr_id of the connection's requests, which is never reused
	lastID  C.uint64_t
	waiting int
	armed   bool // an event has been requested, and not yet read
	failed  bool
	entries *[C.verbs_poll_batch]C.struct_ibv_wc
}

// reserve finds a completion queue with room for a new connection, or makes one.
func (d *verbsDomain) reserve(c *verbsConn) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, s := range d.queues {
		if s.admit(c) {
			return nil
		}
	}
	size := min((firstCompletions+1)<<min(len(d.queues), 8)-1, lastCompletions, max(int(d.dev.attr.max_cqe), c.requests))
	s, err := newCompletions(d, size)
	if err != nil {
		return fmt.Errorf("cannot create a completion queue: %w", err)
	}
	d.queues = append(d.queues, s)
	s.admit(c)
	return nil
}

func newCompletions(d *verbsDomain, size int) (*completions, error) {
	q, err := C.verbs_create_cq(d.dev.context, C.int(size), d.vector())
	if q == nil {
		return nil, explainPinning(errnoOf(err))
	}
	s := &completions{
		q: q, free: size, conns: map[C.uint64_t]*verbsConn{}, demand: make(chan struct{}, 1), entries: new([C.verbs_poll_batch]C.struct_ibv_wc),
	}
	fd := int(q.channel.fd)
	fork.Mark(fd)
	err = syscall.SetNonblock(fd, true)
	s.events = os.NewFile(uintptr(fd), "completion channel")
	var raw syscall.RawConn
	if err == nil {
		raw, err = s.events.SyscallConn()
	}
	if err != nil {
		s.close()
		return nil, err
	}
	s.waker.Go(func() {
		defer bug.Caught()
		arm := s.arm
		for range s.demand {
			if err := raw.Read(arm); err != nil {
				s.mu.Lock()
				s.fail(err)
				s.mu.Unlock()
			}
		}
	})
	return s, nil
}

func (s *completions) admit(c *verbsConn) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.failed || s.free < c.requests {
		return false
	}
	s.free, s.lastID = s.free-c.requests, s.lastID+1
	c.shared, c.id, s.conns[s.lastID] = s, s.lastID, c
	return true
}

// release frees the entries that a connection had reserved, after its queue pair was destroyed. It polls first, because some providers
// leave the old completions in the queue.
func (s *completions) release(c *verbsConn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.conns, c.id)
	s.poll()
	s.free += c.requests
}

// poll empties the queue, and passes each completion to its connection. The caller holds mu.
func (s *completions) poll() {
	for n := len(s.entries); n == len(s.entries) && !s.failed; {
		n = int(C.verbs_completions(s.q, &s.entries[0], C.verbs_poll_batch))
		if n < 0 {
			s.fail(syscall.EIO)
			return
		}
		for i := range n {
			switch wc, c := &s.entries[i], s.conns[s.entries[i].wr_id]; {
			case c == nil || c.failure.Load() != nil:
			case wc.status == C.IBV_WC_SUCCESS:
				c.done++
				s.wake(c)
			default:
				c.fail(statusError(wc.status, uint32(wc.vendor_err)))
				s.wake(c)
			}
		}
	}
}

func (s *completions) fail(err error) {
	s.failed = true
	for _, c := range s.conns {
		c.fail(fmt.Errorf("the completion queue has failed: %w", err))
		s.wake(c)
	}
}

// await arranges for c.wake to be signalled at the connection's next result. The caller holds mu.
func (s *completions) await(c *verbsConn) {
	c.waiting = true
	s.waiting++
	if s.waiting == 1 {
		select {
		case s.demand <- struct{}{}:
		default:
		}
	}
}

func (s *completions) wake(c *verbsConn) {
	if c.waiting {
		c.waiting, s.waiting = false, s.waiting-1
		c.wake <- struct{}{}
	}
}

// arm polls the queue, and reports whether no connection is waiting any more. Otherwise it requests an event, so that the next completion
// makes the channel readable.
func (s *completions) arm(uintptr) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.armed = s.armed && !bool(C.verbs_acknowledge(s.q))
	s.poll()
	if s.waiting > 0 && !s.armed {
		if code := C.verbs_notify(s.q); code != 0 {
			s.fail(syscall.Errno(code))
		}
		s.armed = true
		s.poll() // poll again, because completions from before the request raise no event
	}
	return s.waiting == 0
}

// close is called after all connections are closed.
func (s *completions) close() {
	s.events.Close()
	close(s.demand)
	s.waker.Wait()
	s.q.channel.fd = -1 // closed above
	C.verbs_destroy(s.q)
}
