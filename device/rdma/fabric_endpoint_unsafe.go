//go:build linux && cgo

package rdma

// #include "fabric.h"
import "C"

import (
	"fmt"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/fork"
)

const (
	// progressInterval is how often the endpoint is polled while requests are under way, or if it has no descriptor to wait on.
	progressInterval = time.Millisecond
	// idleInterval is the polling interval of an idle endpoint that has a descriptor. It is still polled, because a provider's timers run
	// only then.
	idleInterval = 100 * time.Millisecond
	// idleAfter is how many polls without an event make an endpoint idle.
	idleAfter = 20
)

// fabricEndpoint is the single reliable datagram endpoint that all connections of a domain share. A device supports only a few hundred
// endpoints, and each has large packet pools. With manual progress, a provider serves peers only while it is polled, so a goroutine polls
// for as long as there are connections.
type fabricEndpoint struct {
	address []byte
	events  *os.File // readable when the provider has work; nil if it offers no such descriptor
	poller  sync.WaitGroup

	mu sync.Mutex                // also guards the connections
	e  *C.struct_fabric_endpoint // nil after close
	// Peers are never removed from the address vector. The efa provider would forget the peer's handshake, which the peer sends only once.
	peers   map[string]*fabricPeer
	conns   map[uintptr]*fabricConn // keyed by the address of contexts; includes closed ones with requests in flight
	busy    []*fabricConn           // the connections with incomplete requests
	polling bool
	asleep  bool // the poller is sleeping for idleInterval
	reaped  [C.fabric_batch]C.struct_fabric_completion
}

// fabricPeer is an entry of the address vector.
type fabricPeer struct {
	address   C.uint64_t
	abandoned int // closed connections whose requests the provider still has
}

func (x *fabricEndpoint) open(d *fabricDomain) error {
	name := make([]byte, MaxAddress-len(fabricTag))
	size := C.size_t(len(name))
	var e *C.struct_fabric_endpoint
	if code := C.fabric_create(d.fabric, d.domain, d.info, unsafe.Pointer(&name[0]), &size, &e); code != 0 {
		return fmt.Errorf("cannot create an endpoint: %w", fabricError(-code))
	}
	x.e, x.address = e, append([]byte(fabricTag), name[:size]...)
	x.peers, x.conns = map[string]*fabricPeer{}, map[uintptr]*fabricConn{}
	if e.wait_fd >= 0 {
		x.events = pollable(int(e.wait_fd))
	}
	return nil
}

// pollable returns a duplicate of fd on which the runtime can wait, or nil.
func pollable(fd int) *os.File {
	own, err := unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return nil
	}
	fork.Mark(own)
	_ = syscall.SetNonblock(own, true) // without it, SetReadDeadline fails
	f := os.NewFile(uintptr(own), "completion queue")
	if f.SetReadDeadline(time.Time{}) != nil {
		f.Close()
		return nil
	}
	return f
}

// peer returns the entry for an address of the right length, and inserts it if it is new.
func (x *fabricEndpoint) peer(address []byte) (*fabricPeer, error) {
	if p := x.peers[string(address)]; p != nil {
		return p, nil
	}
	name := make([]byte, MaxAddress) // the provider takes the length from the contents
	copy(name, address[len(fabricTag):])
	var inserted C.uint64_t
	if code := C.fabric_insert(x.e, unsafe.Pointer(&name[0]), &inserted); code != 0 {
		return nil, fmt.Errorf("%w (%w)", errBadAddress, fabricError(-code))
	}
	p := &fabricPeer{address: inserted}
	x.peers[string(address)] = p
	return p, nil
}

func (x *fabricEndpoint) add(c *fabricConn) {
	x.conns[uintptr(c.contexts)] = c
	if !x.polling {
		x.polling = true
		x.poller.Go(x.poll)
	}
}

func (x *fabricEndpoint) forget(c *fabricConn) {
	delete(x.conns, uintptr(c.contexts))
	C.free(c.contexts)
}

// markBusy adds c to the connections that advance serves until their requests are complete, and shortens the poller's sleep.
func (x *fabricEndpoint) markBusy(c *fabricConn) {
	if !c.busy {
		c.busy, x.busy = true, append(x.busy, c)
	}
	if x.asleep {
		x.asleep = false
		_ = x.events.SetReadDeadline(time.Now().Add(progressInterval))
	}
}

// advance makes progress for all connections, and for the requests of peers.
func (x *fabricEndpoint) advance() {
	for more := x.e != nil; more; {
		n := C.fabric_reap(x.e, &x.reaped[0])
		if n < 0 {
			for _, c := range x.busy {
				c.fail(fmt.Errorf("the completion queue has failed: %w", fabricError(-n)))
			}
			break
		}
		for _, done := range x.reaped[:n] {
			offset := uintptr(done.context) % contextBytes
			if c := x.conns[uintptr(done.context)-offset]; c != nil { // a provider also reports errors that belong to no request
				c.complete(int(offset/C.sizeof_struct_fi_context2), done.error, done.provider_error)
			}
		}
		more = n == C.fabric_batch || n > 0 && x.reaped[0].error != 0
	}
	x.busy = slices.DeleteFunc(x.busy, (*fabricConn).advance)
}

// poll drives the provider's progress for as long as there are connections.
func (x *fabricEndpoint) poll() {
	defer bug.Caught()
	var raw syscall.RawConn
	if x.events != nil {
		raw, _ = x.events.SyscallConn()
	}
	quiet, ready, armed := 0, false, false
	arm := func(uintptr) bool { // raw.Read calls it again when the descriptor is readable
		x.mu.Lock()
		defer x.mu.Unlock()
		if armed || x.e == nil {
			return true
		}
		armed = C.fabric_may_wait(x.e) != -C.EAGAIN // after another error, the deadline ends the wait
		return !armed
	}
	for {
		x.mu.Lock()
		x.advance()
		if len(x.conns) == 0 {
			x.polling, x.asleep = false, false
			x.mu.Unlock()
			return
		}
		quiet++
		if len(x.busy) > 0 || ready {
			quiet = 0
		}
		if raw != nil {
			pause := progressInterval
			x.asleep = quiet > idleAfter
			if x.asleep {
				pause = idleInterval
			}
			_ = x.events.SetReadDeadline(time.Now().Add(pause))
		}
		x.mu.Unlock()
		armed = false
		if raw == nil {
			time.Sleep(progressInterval)
		} else {
			ready = raw.Read(arm) == nil
		}
	}
}

// close destroys the endpoint, which discards all requests. If the provider refuses that, they stay pending.
func (x *fabricEndpoint) close() {
	x.mu.Lock()
	if x.e != nil && C.fabric_destroy(x.e) == 0 {
		for _, c := range x.conns {
			c.pending = [2]int{}
			x.forget(c)
		}
		x.e = nil
	}
	x.conns, x.busy = nil, nil
	x.mu.Unlock()
	if x.events != nil {
		x.events.Close()
	}
	x.poller.Wait()
}
