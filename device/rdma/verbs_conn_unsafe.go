//go:build linux && cgo

package rdma

/*
#cgo noescape verbs_post
#cgo nocallback verbs_post
#include "verbs.h"
*/
import "C"

import (
	"fmt"
	"sync"
	"sync/atomic"
	"syscall"
	"unsafe"

	"github.com/serry-project/serry/device"
)

// Request must have the size of the C struct, because chains are passed to C without conversion.
var _ [unsafe.Sizeof(Request{})]byte = [C.sizeof_struct_verbs_request]byte{}

// verbsConn is a reliable-connected queue pair.
type verbsConn struct {
	verbsEnd // guarded by postMu
	shared   *completions
	id       C.uint64_t
	requests int                   // the most requests that it can hold
	failure  atomic.Pointer[error] // the first error
	wake     chan struct{}
	closing  sync.Once

	postMu sync.Mutex            // taken before shared.mu
	q      *C.struct_verbs_queue // nil after Close

	// Under shared.mu:
	done    int // chains that Poll has not returned
	waiting bool
}

func (d *verbsDomain) NewConn() (Conn, error) { return d.newConn(maxRequests, d.limits.InlineBytes) }

func (d *verbsDomain) NewPassiveConn() (Conn, error) { return d.newConn(1, 0) }

func (d *verbsDomain) newConn(requests, inlineBytes int) (Conn, error) {
	end, err := d.newEnd()
	if err != nil {
		return nil, err
	}
	c := &verbsConn{verbsEnd: end, requests: requests, wake: make(chan struct{}, 1)}
	if err := d.reserve(c); err != nil {
		return nil, err
	}
	c.q, err = C.verbs_create_qp(c.shared.q, d.pd, C.int(requests), 1, C.int(inlineBytes))
	if c.q == nil {
		c.shared.release(c)
		return nil, fmt.Errorf("cannot create a queue pair: %w", explainPinning(errnoOf(err)))
	}
	live.conns.Add(1)
	if err := c.init(c.q, C.IBV_ACCESS_REMOTE_READ|C.IBV_ACCESS_REMOTE_WRITE); err != nil {
		c.Close()
		return nil, fmt.Errorf("cannot set up a queue pair: %w", err)
	}
	return c, nil
}

func (c *verbsConn) Connect(address []byte) error {
	c.postMu.Lock()
	defer c.postMu.Unlock()
	return c.connect(c.q, address)
}

func (c *verbsConn) Post(op device.Op, chain []Request) error {
	c.postMu.Lock()
	defer c.postMu.Unlock()
	switch {
	case c.q == nil:
		return device.ErrClosed
	case !c.connected:
		return errNotConnected
	case len(chain) == 0:
		return errEmptyChain
	}
	if err := c.failure.Load(); err != nil {
		return *err
	}
	opcode := C.uint(C.IBV_WR_RDMA_READ)
	if op == device.Write {
		opcode = C.IBV_WR_RDMA_WRITE
	}
	if code := C.verbs_post(c.q, c.id, opcode, (*C.struct_verbs_request)(unsafe.Pointer(&chain[0])), C.size_t(len(chain))); code != 0 {
		err := c.fail(fmt.Errorf("cannot post a request: %w", syscall.Errno(code)))
		c.endWait()
		return err
	}
	return nil
}

// fail records an error unless there is one already, and returns the first.
func (c *verbsConn) fail(err error) error {
	c.failure.CompareAndSwap(nil, &err)
	return *c.failure.Load()
}

func (c *verbsConn) endWait() {
	c.shared.mu.Lock()
	defer c.shared.mu.Unlock()
	c.shared.wake(c)
}

func (c *verbsConn) closed() bool {
	failure := c.failure.Load()
	return failure != nil && *failure == device.ErrClosed
}

func (c *verbsConn) Poll() (chains int, err error) {
	c.shared.mu.Lock()
	defer c.shared.mu.Unlock()
	if c.closed() {
		return 0, device.ErrClosed
	}
	c.shared.poll()
	chains, c.done = c.done, 0
	if failure := c.failure.Load(); failure != nil && chains == 0 {
		return 0, *failure
	}
	return chains, nil
}

func (c *verbsConn) Wait() error {
	c.shared.mu.Lock()
	sleep := c.done == 0 && c.failure.Load() == nil
	if sleep {
		c.shared.await(c)
	}
	c.shared.mu.Unlock()
	if sleep {
		<-c.wake
	}
	if c.closed() {
		return device.ErrClosed
	}
	return nil
}

func (c *verbsConn) Close() {
	c.closing.Do(func() {
		c.failure.Store(new(device.ErrClosed))
		c.endWait()
		c.postMu.Lock()
		defer c.postMu.Unlock()
		if C.verbs_destroy(c.q) == 0 {
			live.conns.Add(-1)
			c.shared.release(c)
		}
		c.q = nil
	})
}
