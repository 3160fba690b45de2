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
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/fork"
)

// A chain is passed to C as it is.
var _ [unsafe.Sizeof(Request{})]byte = [C.sizeof_struct_verbs_request]byte{}

// verbsConn is a reliable-connected queue pair.
type verbsConn struct {
	verbsEnd          // under postMu
	events   *os.File // the completion channel, which it owns
	raw      syscall.RawConn
	armFunc  func(uintptr) bool    // arm, bound once
	failure  atomic.Pointer[error] // the first

	// Either lock keeps q as it is. postMu is taken first.
	postMu, pollMu sync.Mutex
	q              *C.struct_verbs_queue // nil after Close
	done           int                   // chains that Wait has seen and Poll has not returned; under pollMu
	closing        sync.Once
}

func (d *verbsDomain) NewConn() (Conn, error) { return d.newConn(maxRequests, d.limits.InlineBytes) }

func (d *verbsDomain) NewPassiveConn() (Conn, error) { return d.newConn(1, 0) }

func (d *verbsDomain) newConn(requests, inlineBytes int) (Conn, error) {
	end, err := d.newEnd()
	if err != nil {
		return nil, err
	}
	q, err := C.verbs_create(d.dev.context, d.pd, C.int(requests), C.int(inlineBytes), d.vector())
	if q == nil {
		return nil, fmt.Errorf("cannot create a queue pair: %w", explainPinning(errnoOf(err)))
	}
	live.conns.Add(1)
	c := &verbsConn{verbsEnd: end, q: q}
	c.armFunc = c.arm
	fd := int(q.channel.fd)
	fork.Mark(fd)
	err = syscall.SetNonblock(fd, true)
	c.events = os.NewFile(uintptr(fd), "completion channel")
	if err == nil {
		c.raw, err = c.events.SyscallConn()
	}
	if err == nil {
		err = c.init(q, C.IBV_ACCESS_REMOTE_READ|C.IBV_ACCESS_REMOTE_WRITE)
	}
	if err != nil {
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
	if code := C.verbs_post(c.q, opcode, (*C.struct_verbs_request)(unsafe.Pointer(&chain[0])), C.size_t(len(chain))); code != 0 {
		err := c.fail(fmt.Errorf("cannot post a request: %w", syscall.Errno(code)))
		_ = c.events.SetReadDeadline(time.Unix(1, 0)) // ends a Wait
		return err
	}
	return nil
}

// fail records an error unless there is one already, and returns the first.
func (c *verbsConn) fail(err error) error {
	c.failure.CompareAndSwap(nil, &err)
	return *c.failure.Load()
}

// collect notes what a call of verbs_poll or verbs_arm has found.
func (c *verbsConn) collect(chains C.int) {
	c.done += int(chains)
	switch q := c.q; {
	case q.poll_error != 0:
		c.fail(fmt.Errorf("the completion queue has failed: %w", syscall.Errno(q.poll_error)))
	case q.status != C.IBV_WC_SUCCESS:
		c.fail(statusError(q.status, uint32(q.vendor_error)))
	}
}

func (c *verbsConn) Poll() (chains int, err error) {
	c.pollMu.Lock()
	defer c.pollMu.Unlock()
	if c.q == nil {
		return 0, device.ErrClosed
	}
	if c.failure.Load() == nil {
		c.collect(C.verbs_poll(c.q))
	}
	chains, c.done = c.done, 0
	if failure := c.failure.Load(); failure != nil && chains == 0 {
		return 0, *failure
	}
	return chains, nil
}

// arm reports whether Poll has something to return. If not, the completion channel becomes readable when it has.
func (c *verbsConn) arm(uintptr) bool {
	c.pollMu.Lock()
	defer c.pollMu.Unlock()
	if c.done == 0 && c.failure.Load() == nil {
		c.collect(C.verbs_arm(c.q)) // q is there: Close waits for the reader of events first
	}
	return c.done > 0 || c.failure.Load() != nil
}

func (c *verbsConn) Wait() error {
	err := c.raw.Read(c.armFunc)
	switch failure := c.failure.Load(); {
	case failure != nil && *failure == device.ErrClosed:
		return device.ErrClosed
	case failure != nil || err == nil:
		return nil
	}
	return fmt.Errorf("cannot wait for a completion: %w", err)
}

func (c *verbsConn) Close() {
	c.closing.Do(func() {
		c.failure.Store(new(device.ErrClosed))
		c.events.Close()
		c.postMu.Lock()
		defer c.postMu.Unlock()
		c.pollMu.Lock()
		defer c.pollMu.Unlock()
		c.q.channel.fd = -1 // closed above
		if C.verbs_destroy(c.q) == 0 {
			live.conns.Add(-1)
		}
		c.q = nil
	})
}
