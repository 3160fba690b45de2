//go:build linux && cgo

package rdma

// #include "fabric.h"
import "C"

import (
	"bytes"
	"fmt"
	"runtime"
	"sync"
	"time"
	"unsafe"

	"github.com/serry-project/serry/device"
)

const (
	// fabricSilence is how many polls in a row, at most one in each progressInterval, may find no request completed before the
	// connection fails. Providers wait for a dead peer for ever. Counting polls leaves out the time that this process was stopped.
	fabricSilence = 5000
	// fabricSpins is how often Wait polls before it leaves that to the domain.
	fabricSpins = 1000
	// fabricDrain is how many polls in a row, counted as for fabricSilence, Close waits for a read to complete.
	fabricDrain = 100
	// fabricTag begins an address.
	fabricTag = "fi1"
)

// fabricConn is a reliable datagram endpoint with one peer. Its requests complete in any order, and chains are reported in theirs.
type fabricConn struct {
	domain  *fabricDomain
	address []byte
	wake    chan struct{}

	mu        sync.Mutex
	e         *C.struct_fabric_endpoint // nil after Close
	connected bool
	ring      [maxRequests]fabricSlot
	// Requests are counted from the first: those before oldest are complete, and those from issued on wait for room in the provider.
	oldest, issued, posted int
	done                   int // complete chains that Poll has not returned
	silent                 int // towards fabricSilence
	counted                time.Time
	err                    error
	reaped                 [C.fabric_batch]C.int
}

type fabricSlot struct {
	Request
	write, endsChain, complete bool
}

func (d *fabricDomain) NewConn() (Conn, error) {
	name := make([]byte, MaxAddress-len(fabricTag))
	size := C.size_t(len(name))
	var e *C.struct_fabric_endpoint
	if code := C.fabric_create(d.domain, d.info, maxRequests, unsafe.Pointer(&name[0]), &size, &e); code != 0 {
		return nil, fmt.Errorf("cannot create an endpoint: %w", fabricError(-code))
	}
	live.conns.Add(1)
	c := &fabricConn{domain: d, e: e, address: append([]byte(fabricTag), name[:size]...), wake: make(chan struct{}, 1)}
	d.progress.add(c)
	return c, nil
}

func (c *fabricConn) Address() []byte { return bytes.Clone(c.address) }

func (c *fabricConn) Connect(address []byte) error {
	if len(address) != len(c.address) || !bytes.HasPrefix(address, []byte(fabricTag)) {
		return errBadAddress
	}
	name := make([]byte, MaxAddress) // the provider takes the length from the contents
	copy(name, address[len(fabricTag):])
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.e == nil:
		return device.ErrClosed
	case c.connected:
		return errConnected
	}
	if code := C.fabric_connect(c.e, unsafe.Pointer(&name[0])); code != 0 {
		return fmt.Errorf("%w (%w)", errBadAddress, fabricError(-code))
	}
	c.connected = true
	return nil
}

func (c *fabricConn) Post(op device.Op, chain []Request) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.err != nil:
		return c.err
	case !c.connected:
		return errNotConnected
	case len(chain) == 0:
		return errEmptyChain
	case c.posted+len(chain)-c.oldest > len(c.ring):
		return fmt.Errorf("more than %d RDMA requests are outstanding", len(c.ring))
	}
	for i, r := range chain {
		c.ring[c.posted%len(c.ring)] = fabricSlot{Request: r, write: op == device.Write, endsChain: i == len(chain)-1}
		c.posted++
	}
	c.issue()
	c.signal()
	return nil
}

// issue hands the provider as many requests as it takes.
func (c *fabricConn) issue() {
	for ; c.issued < c.posted && c.err == nil; c.issued++ {
		i := c.issued % len(c.ring)
		s := &c.ring[i]
		local, descriptor, err := c.domain.resolve(&s.Request)
		if c.err = err; err != nil {
			return
		}
		code := C.fabric_issue(c.e, C.int(i), C.bool(s.write), local, descriptor, C.uint64_t(s.Remote), C.uint64_t(s.RemoteKey), C.size_t(s.Length))
		if code == -C.EAGAIN {
			return
		}
		if code != 0 {
			c.fail(code)
		}
	}
}

func (c *fabricConn) fail(code C.int) {
	switch {
	case c.err != nil:
	case code == -C.EACCES || code == -C.EKEYREJECTED || code == -C.FI_ENOKEY:
		c.err = ErrRefused
	default:
		c.err = fmt.Errorf("%w (provider error %d)", fabricError(-code), int(c.e.provider_error))
	}
}

// advance makes progress for both ends.
func (c *fabricConn) advance() {
	for n := C.int(C.fabric_batch); n == C.fabric_batch; {
		if n = C.fabric_reap(c.e, &c.reaped[0]); n < 0 {
			if n == -C.EINVAL { // how EFA completes a request with a revoked key
				n = -C.EACCES
			}
			c.fail(n)
			return
		}
		for _, i := range c.reaped[:n] {
			c.ring[i].complete, c.silent = true, 0
		}
	}
	for ; c.err == nil && c.oldest < c.issued && c.ring[c.oldest%len(c.ring)].complete; c.oldest++ {
		if c.ring[c.oldest%len(c.ring)].endsChain {
			c.done++
		}
	}
	c.issue()
	if c.err == nil && c.oldest < c.posted && time.Since(c.counted) >= progressInterval {
		if c.counted, c.silent = time.Now(), c.silent+1; c.silent > fabricSilence {
			c.err = fmt.Errorf("no request has completed for %v: the path is down, or the peer is gone or stopped", fabricSilence*progressInterval)
		}
	}
}

// check makes progress, and reports whether Poll has something to return, and whether requests are outstanding.
func (c *fabricConn) check() (ready, busy bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.e != nil {
		c.advance()
	}
	return c.done > 0 || c.err != nil, c.oldest < c.posted
}

func (c *fabricConn) signal() {
	select {
	case c.wake <- struct{}{}:
	default:
	}
}

func (c *fabricConn) Poll() (chains int, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.e == nil {
		return 0, device.ErrClosed
	}
	c.advance()
	if chains, c.done = c.done, 0; chains == 0 {
		return 0, c.err
	}
	return chains, nil
}

func (c *fabricConn) Wait() error {
	for spins := 0; ; spins++ {
		ready, busy := c.check()
		if ready {
			break
		}
		if busy && spins < fabricSpins {
			runtime.Gosched()
		} else {
			<-c.wake
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.e == nil {
		return device.ErrClosed
	}
	return nil
}

// drain waits for the reads that the provider has begun, unless they stand still or the connection has failed. libfabric cannot
// cancel them, and does not say when a read that was discarded with its endpoint stops writing to its buffer.
func (c *fabricConn) drain() {
	c.posted, c.silent = c.issued, 0 // the others are never issued
	for i := c.oldest; i < c.issued; i++ {
		for s := &c.ring[i%len(c.ring)]; !s.write && !s.complete && c.err == nil && c.silent < fabricDrain; c.advance() {
			time.Sleep(progressInterval / 10)
		}
	}
}

func (c *fabricConn) Close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.e == nil {
		return
	}
	c.drain()
	if C.fabric_destroy(c.e) == 0 {
		live.conns.Add(-1)
	}
	c.e, c.err = nil, device.ErrClosed
	c.domain.progress.remove(c)
	c.signal()
}
