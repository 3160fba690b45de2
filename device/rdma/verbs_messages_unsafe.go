//go:build linux && cgo

package rdma

/*
#cgo noescape verbs_send
#cgo nocallback verbs_send
#cgo noescape verbs_receive
#cgo nocallback verbs_receive
#cgo noescape verbs_completions
#cgo nocallback verbs_completions
#include "verbs_messages.h"
*/
import "C"

import (
	"fmt"
	"slices"
	"syscall"
	"unsafe"

	"github.com/serry-project/serry/internal/base/fork"
)

const (
	ringBuffers = C.verbs_ring_buffers
	bufferBytes = C.verbs_buffer_bytes
	ringBytes   = ringBuffers * bufferBytes

	// completionEntries has room for every request of every connection, and nearly as many again for the leftover completions of closed
	// connections. It is one less than a power of two, because drivers add one and round up.
	completionEntries = 2*MaxMessageConns*2*ringBuffers - 1
)

var _ Messenger = (*verbsAdapter)(nil)

// verbsMessages implements MessageQueue.
type verbsMessages struct {
	domain      *verbsDomain
	q           *C.struct_verbs_queue
	completions *[C.verbs_poll_batch]C.struct_ibv_wc
}

func (a *verbsAdapter) OpenMessages() (MessageQueue, error) {
	opened, err := a.Open()
	if err != nil {
		return nil, err
	}
	d := opened.(*verbsDomain)
	q, err := C.verbs_create_cq(d.dev.context, completionEntries, d.vector())
	if q == nil {
		d.Close()
		return nil, fmt.Errorf("cannot create a completion queue: %w", explainPinning(errnoOf(err)))
	}
	m := &verbsMessages{domain: d, q: q, completions: new([C.verbs_poll_batch]C.struct_ibv_wc)}
	fork.Mark(m.Fd())
	if err := syscall.SetNonblock(m.Fd(), true); err != nil {
		m.Close()
		return nil, fmt.Errorf("cannot set up a completion channel: %w", err)
	}
	return m, nil
}

func (m *verbsMessages) Fd() int           { return int(m.q.channel.fd) }
func (m *verbsMessages) Acknowledge() bool { return bool(C.verbs_acknowledge(m.q)) }

func (m *verbsMessages) Arm() error {
	return failedTo("arm the completion queue", C.verbs_notify(m.q))
}

func failedTo(what string, errno C.int) error {
	if errno == 0 {
		return nil
	}
	return fmt.Errorf("cannot %s: %w", what, syscall.Errno(errno))
}

func (m *verbsMessages) Poll(events []MessageEvent) (n int, _ error) {
	for n < len(events) {
		room := min(len(events)-n, len(m.completions))
		found := int(C.verbs_completions(m.q, &m.completions[0], C.int(room)))
		if found < 0 {
			return n, failedTo("poll the completion queue", C.EIO)
		}
		for i := range found {
			wc := &m.completions[i]
			e := MessageEvent{Conn: uint32(wc.wr_id >> 32)}
			switch {
			case wc.status != C.IBV_WC_SUCCESS:
				e.Err = statusError(wc.status, uint32(wc.vendor_err))
			case wc.wr_id&C.verbs_is_send != 0:
				e.Sent = int(wc.wr_id & (C.verbs_is_send - 1))
			default:
				e.Received = int(wc.byte_len)
			}
			events[n+i] = e
		}
		n += found
		if found < room {
			break
		}
	}
	return n, nil
}

func (m *verbsMessages) Close() {
	C.verbs_destroy(m.q)
	m.domain.Close()
}

// verbsMessageConn implements MessageConn.
type verbsMessageConn struct {
	verbsEnd
	id          C.uint32_t
	q           *C.struct_verbs_queue
	inlineBytes C.uint32_t
	memory      []byte // both rings
	mr          *C.struct_ibv_mr
	out, in     *C.struct_verbs_ring
}

func (m *verbsMessages) NewConn(id uint32) (_ MessageConn, err error) {
	c := &verbsMessageConn{id: C.uint32_t(id)}
	if c.verbsEnd, err = m.domain.newEnd(); err != nil {
		return nil, err
	}
	for _, c.inlineBytes = range []C.uint32_t{256, 64, 0} { // no device attribute reports the inline limit, so find it by trial
		c.q, err = C.verbs_create_qp(m.q, m.domain.pd, ringBuffers, ringBuffers, C.int(c.inlineBytes))
		if c.q != nil {
			break
		}
	}
	if c.q == nil {
		return nil, fmt.Errorf("cannot create a queue pair: %w", explainPinning(errnoOf(err)))
	}
	live.conns.Add(1)
	if err := c.prepare(); err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

// prepare registers the rings at their virtual address (see verbs_ring), and posts the receive buffers.
func (c *verbsMessageConn) prepare() (err error) {
	c.memory = make([]byte, 2*ringBytes)
	start := C.uintptr_t(virtualAddress(c.memory))
	c.mr, err = C.verbs_register(c.domain.pd, start, 2*ringBytes, C.uint64_t(start), C.IBV_ACCESS_LOCAL_WRITE)
	if c.mr == nil {
		return fmt.Errorf("cannot register %d bytes: %w", len(c.memory), explainPinning(errnoOf(err)))
	}
	countMemory(+1, c.memory)
	c.out, c.in = &C.struct_verbs_ring{start: start, key: c.mr.lkey}, &C.struct_verbs_ring{start: start + ringBytes, key: c.mr.lkey}
	if err := c.init(c.q, 0); err != nil {
		return fmt.Errorf("cannot set up a queue pair: %w", err)
	}
	return c.Repost(ringBuffers)
}

func (c *verbsMessageConn) Connect(address []byte) error { return c.connect(c.q, address) }

func (c *verbsMessageConn) Buffers() (send, receive [][]byte) {
	all := slices.Collect(slices.Chunk(c.memory, bufferBytes))
	return all[:ringBuffers], all[ringBuffers:]
}

func (c *verbsMessageConn) Send(lengths []uint32) error {
	if len(lengths) == 0 || len(lengths) > ringBuffers {
		return fmt.Errorf("cannot send %d messages at once", len(lengths))
	}
	return failedTo("post a send", C.verbs_send(c.q, c.id, c.out, (*C.uint32_t)(unsafe.Pointer(&lengths[0])), C.int(len(lengths)), c.inlineBytes))
}

func (c *verbsMessageConn) Repost(n int) error {
	if n <= 0 || n > ringBuffers {
		return fmt.Errorf("cannot post %d receives at once", n)
	}
	return failedTo("post a receive", C.verbs_receive(c.q, c.id, c.in, C.int(n)))
}

func (c *verbsMessageConn) Close() {
	if C.verbs_destroy(c.q) == 0 {
		live.conns.Add(-1)
	}
	c.q = nil
	if c.mr != nil && C.verbs_deregister(c.mr) == 0 {
		countMemory(-1, c.memory)
	}
}
