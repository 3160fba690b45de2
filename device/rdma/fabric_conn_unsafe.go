//go:build linux && cgo

package rdma

// #include "fabric.h"
import "C"

import (
	"bytes"
	"errors"
	"fmt"
	"runtime"
	"time"
	"unsafe"

	"github.com/serry-project/serry/device"
)

const (
	// fabricSilence is the number of consecutive polls without a completion after which a connection fails, because providers wait forever
	// for a dead peer. At most one poll counts per progressInterval. Counting polls instead of time excludes periods in which this process
	// was stopped.
	fabricSilence = 5000
	// fabricSpins is how often Wait polls before it sleeps and leaves the polling to the endpoint's goroutine.
	fabricSpins = 1000
	// fabricDrain is how many consecutive polls without a completion, counted as for fabricSilence, Close waits for pending writes.
	fabricDrain = 100
	// maxAbandoned bounds fabricPeer.abandoned, so that a dead peer cannot fill the queue that all peers share.
	maxAbandoned = 16
	// fabricTag is the prefix of every connection address.
	fabricTag = "fi1"
	// contextBytes is both the size and the alignment of fabricConn.contexts, so that a context's address identifies its connection and its
	// slot.
	contextBytes = maxRequests * C.sizeof_struct_fi_context2
)

// fabricConn implements Conn as a stream of requests from the domain's shared endpoint to one peer. The requests may complete in any order,
// but chains are reported in the order of posting.
type fabricConn struct {
	domain   *fabricDomain
	contexts unsafe.Pointer // the provider's memory for each slot of ring
	wake     chan struct{}

	// Guarded by the endpoint's lock:
	peer *fabricPeer // nil until it is connected
	ring [maxRequests]fabricSlot
	// These count requests since the start. Those before oldest are complete, and those from issued to posted wait for room in the
	// provider.
	oldest, issued, posted int
	pending                [2]int // the requests in flight in the provider, indexed by device.Op
	done                   int    // complete chains that Poll has not returned
	silent                 int    // consecutive polls without a completion; see fabricSilence
	counted                time.Time
	busy                   bool // it is in fabricEndpoint.busy
	abandoned              bool // it counts in fabricPeer.abandoned
	err                    error
}

// fabricSlot is a posted request with its state.
type fabricSlot struct {
	Request
	op                          device.Op
	endsChain, pending, success bool
}

func (d *fabricDomain) NewConn() (Conn, error) {
	x := &d.endpoint
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.conns == nil {
		return nil, device.ErrClosed
	}
	c := &fabricConn{domain: d, contexts: C.aligned_alloc(contextBytes, contextBytes), wake: make(chan struct{}, 1)}
	if c.contexts == nil {
		return nil, errors.New("cannot create a connection: out of memory")
	}
	live.conns.Add(1)
	x.add(c)
	return c, nil
}

func (c *fabricConn) lock()   { c.domain.endpoint.mu.Lock() }
func (c *fabricConn) unlock() { c.domain.endpoint.mu.Unlock() }

func (c *fabricConn) Address() []byte { return bytes.Clone(c.domain.endpoint.address) }

func (c *fabricConn) Connect(address []byte) error {
	x := &c.domain.endpoint
	if len(address) != len(x.address) || !bytes.HasPrefix(address, []byte(fabricTag)) {
		return errBadAddress
	}
	c.lock()
	defer c.unlock()
	switch {
	case c.err != nil:
		return c.err
	case c.peer != nil:
		return errConnected
	}
	peer, err := x.peer(address)
	if err != nil {
		return err
	}
	if peer.abandoned >= maxAbandoned {
		return fmt.Errorf("the requests of %d earlier connections to this port have not completed", peer.abandoned)
	}
	c.peer = peer
	return nil
}

func (c *fabricConn) Post(op device.Op, chain []Request) error {
	c.lock()
	defer c.unlock()
	switch {
	case c.err != nil:
		return c.err
	case c.peer == nil:
		return errNotConnected
	case len(chain) == 0:
		return errEmptyChain
	case c.posted+len(chain)-c.oldest > len(c.ring):
		return fmt.Errorf("more than %d RDMA requests are outstanding", len(c.ring))
	}
	for i, r := range chain {
		c.ring[c.posted%len(c.ring)] = fabricSlot{Request: r, op: op, endsChain: i == len(chain)-1}
		c.posted++
	}
	c.issue()
	c.domain.endpoint.markBusy(c)
	c.signal()
	return nil
}

// issue passes as many waiting requests to the provider as it accepts.
func (c *fabricConn) issue() {
	for c.issued < c.posted && c.err == nil {
		i := c.issued % len(c.ring)
		s := &c.ring[i]
		local, descriptor, err := c.domain.resolve(&s.Request)
		if err != nil {
			c.fail(err)
			return
		}
		switch code := C.fabric_issue(c.domain.endpoint.e, c.peer.address, (*C.struct_fi_context2)(c.contexts), C.int(i), s.op == device.Write,
			local, descriptor, C.uint64_t(s.Remote), C.uint64_t(s.RemoteKey), C.size_t(s.Length)); code {
		case 0:
			s.pending = true
			c.pending[s.op]++
			c.issued++
		case -C.EAGAIN:
			return
		default:
			c.fail(fmt.Errorf("cannot post a request: %w", fabricError(-code)))
		}
	}
}

func (c *fabricConn) fail(err error) {
	if c.err == nil {
		c.err = err
		c.signal()
	}
}

// complete records the outcome of the request in a slot. code is 0, or a positive error code.
func (c *fabricConn) complete(slot int, code, providerCode C.int) {
	s := &c.ring[slot]
	if !s.pending {
		return
	}
	s.pending, s.success, c.silent = false, code == 0, 0
	c.pending[s.op]--
	switch code {
	case 0:
	case C.EINVAL, C.EACCES, C.EKEYREJECTED, C.FI_ENOKEY: // EFA reports a revoked key as EINVAL
		c.fail(ErrRefused)
	default:
		c.fail(fmt.Errorf("%w (provider error %d)", fabricError(code), int(providerCode)))
	}
}

// advance counts the complete chains and issues more requests. It reports whether nothing is left to do.
func (c *fabricConn) advance() (idle bool) {
	for ; c.err == nil && c.oldest < c.issued && c.ring[c.oldest%len(c.ring)].success; c.oldest++ {
		if c.ring[c.oldest%len(c.ring)].endsChain {
			c.done++
			c.signal()
		}
	}
	c.issue()
	c.busy = c.pending != [2]int{} || c.err == nil && c.oldest < c.posted
	if !c.busy {
		if c.abandoned {
			c.peer.abandoned--
			c.domain.endpoint.forget(c)
		}
		return true
	}
	if time.Since(c.counted) >= progressInterval {
		c.counted, c.silent = time.Now(), c.silent+1
		if c.silent == fabricSilence {
			c.fail(fmt.Errorf("no request has completed for %v: the path is down, or the peer is gone or stopped", fabricSilence*progressInterval))
		}
	}
	return false
}

func (c *fabricConn) signal() {
	select {
	case c.wake <- struct{}{}:
	default:
	}
}

func (c *fabricConn) Poll() (chains int, err error) {
	c.lock()
	defer c.unlock()
	if c.err == device.ErrClosed {
		return 0, c.err
	}
	c.domain.endpoint.advance()
	chains, c.done = c.done, 0
	if chains == 0 {
		return 0, c.err
	}
	return chains, nil
}

func (c *fabricConn) Wait() error {
	for spins := 0; ; spins++ {
		c.lock()
		c.domain.endpoint.advance()
		done, busy, err := c.done, c.busy, c.err
		c.unlock()
		switch {
		case err == device.ErrClosed:
			return err
		case done > 0 || err != nil:
			return nil
		case busy && spins < fabricSpins:
			runtime.Gosched()
		default:
			<-c.wake
		}
	}
}

// Close cannot cancel the requests in flight in the provider. It waits for the writes among them as long as they make progress, because an
// unfinished write forces the target to invalidate its remote keys.
func (c *fabricConn) Close() {
	x := &c.domain.endpoint
	c.lock()
	defer c.unlock()
	first := c.err != device.ErrClosed
	c.err = device.ErrClosed
	c.signal()
	for x.advance(); c.pending[device.Write] > 0 && c.silent < fabricDrain && x.conns != nil; x.advance() {
		c.unlock()
		time.Sleep(progressInterval / 10)
		c.lock()
	}
	if !first {
		return
	}
	live.conns.Add(-1)
	c.abandoned = c.busy
	if c.abandoned {
		c.peer.abandoned++
	} else if x.conns != nil {
		x.forget(c)
	}
}

func (d *fabricDomain) Pending(conn Conn) (reads, writes int) {
	c := conn.(*fabricConn)
	c.lock()
	defer c.unlock()
	return c.pending[device.Read], c.pending[device.Write]
}
