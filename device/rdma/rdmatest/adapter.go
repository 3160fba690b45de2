// Package rdmatest simulates RDMA adapters within one process, with the rules of reliable connections:
//
//   - Chains complete in order, and the target's process takes no part.
//   - A request for memory that is not registered breaks both ends of its connection.
//   - A request to an end that is closed, or over a link that is cut, fails only after a timeout.
//   - Keys are reused at once, so only the address tells a stale request from a valid one.
//
// An adapter whose port is on EFA has an rdma.SharedDomain instead. Its requests go on after either end is closed, and a refusal breaks
// only the initiator's end.
//
// It uses only package time's clock, so it runs in a synctest bubble too.
package rdmatest

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
)

// Network connects simulated adapters. Its fields must be set before the first NewAdapter.
type Network struct {
	Timeout time.Duration // the time after which an unanswered request fails
	Latency time.Duration // the time from a chain's last byte until Poll returns it
	NoData  bool          // requests are checked and timed as usual, but move no bytes
	Instant bool          // chains complete unchecked during Post, for measuring the caller's own cost
	// GPU returns the host bytes that stand in for GPU memory, or the reason why it cannot be registered. If GPU is nil, RegisterGPU fails.
	GPU func(rdma.GPUMemory) ([]byte, error)

	mu      sync.Mutex // guards everything in the package
	conns   map[uint64]*conn
	ends    map[uint64]*messageConn
	serial  uint64
	address uint64
	held    chan struct{} // not nil during Hold, and closed by its resume
}

// Hold stops all requests until resume is called, as a congested switch does.
func (n *Network) Hold() (resume func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	held := make(chan struct{})
	n.held = held
	return func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		n.held = nil
		close(held)
	}
}

// Adapter implements rdma.Adapter.
type Adapter struct {
	network *Network
	port    rdma.Port

	state     State
	usage     Usage
	busyUntil time.Time
	resets    int
}

// State is what a test can change while an adapter is in use.
type State struct {
	Cut     bool    // the adapter's link is down
	Plane   int     // requests and messages pass only between adapters of one plane
	Rate    float64 // bytes per second; 0: no limit
	Memlock int     // the most bytes that can be registered; 0: no limit
	// CallsCUDA refuses requests whose local memory is on a GPU, as EFA does for cuMemCreate memory under FI_OPT_CUDA_API_PERMITTED.
	CallsCUDA bool
}

// Usage counts what an adapter holds and has done.
type Usage struct {
	Domains, Conns, Registrations, Pinned int
	Bytes                                 int // the bytes of the requests that it has initiated and completed
}

// NewAdapter adds an adapter to the network.
func (n *Network) NewAdapter(port rdma.Port) *Adapter { return &Adapter{network: n, port: port} }

// Set changes the adapter's state.
func (a *Adapter) Set(s State) {
	a.network.mu.Lock()
	defer a.network.mu.Unlock()
	a.state = s
}

// Reset makes the open domains unusable, as a firmware reset does.
func (a *Adapter) Reset() {
	a.network.mu.Lock()
	defer a.network.mu.Unlock()
	a.resets++
}

// Usage returns the adapter's counters.
func (a *Adapter) Usage() Usage {
	a.network.mu.Lock()
	defer a.network.mu.Unlock()
	return a.usage
}

// Port implements rdma.Adapter.
func (a *Adapter) Port() rdma.Port { return a.port }

// Open implements rdma.Adapter.
func (a *Adapter) Open() (rdma.Domain, error) {
	a.network.mu.Lock()
	defer a.network.mu.Unlock()
	a.usage.Domains++
	d := &domain{Adapter: a, opened: a.resets}
	if d.shared() {
		return sharedDomain{d}, nil
	}
	return d, nil
}

func (a *Adapter) shared() bool { return a.port.Fabric == rdma.EFA }

// sharedDomain implements rdma.SharedDomain, for EFA ports.
type sharedDomain struct{ *domain }

func (d sharedDomain) Limits() rdma.Limits {
	return rdma.Limits{MemoryBytes: limits.MemoryBytes, Requests: limits.Requests}
}

func (d sharedDomain) Pending(of rdma.Conn) (reads, writes int) {
	d.network.mu.Lock()
	defer d.network.mu.Unlock()
	var n [2]int
	c := of.(*conn)
	for _, r := range c.queue[c.first:] {
		n[r.op]++
	}
	return n[device.Read], n[device.Write]
}

func (d sharedDomain) Shutdown() {
	d.network.mu.Lock()
	defer d.network.mu.Unlock()
	for id, c := range d.network.conns {
		if c.domain == d.domain {
			c.first = len(c.queue)
			delete(d.network.conns, id)
			close(c.stopped)
		}
	}
}

// limits has the lowest values that the interface allows, so that tests reach them.
var limits = rdma.Limits{MemoryBytes: 1 << 20, Requests: 1024, InlineBytes: 64}

// domain implements rdma.Domain.
type domain struct {
	*Adapter
	memory []registration // indexed by key; an entry is free if its bytes are nil
	conns  int
	opened int // the value of Adapter.resets when it was opened
}

// registration is one range of registered memory.
type registration struct {
	addr     uint64
	bytes    []byte
	remote   device.Access
	writable bool
	onGPU    bool
}

func (r registration) free() bool { return r.bytes == nil }

func (d *domain) lost() bool { return d.opened != d.resets }

func (d *domain) Lost() bool {
	d.network.mu.Lock()
	defer d.network.mu.Unlock()
	return d.lost()
}

func (d *domain) Limits() rdma.Limits { return limits }

func (d *domain) Register(b []byte, remote device.Access, writable bool) (rdma.Memory, error) {
	n := d.network
	n.mu.Lock()
	defer n.mu.Unlock()
	switch {
	case len(b) == 0 || len(b) > limits.MemoryBytes:
		return rdma.Memory{}, fmt.Errorf("a registration of %d bytes", len(b))
	case d.state.Memlock > 0 && d.usage.Pinned+len(b) > d.state.Memlock:
		return rdma.Memory{}, rdma.ErrMemlock
	}
	key := slices.IndexFunc(d.memory, registration.free)
	if key < 0 {
		key, d.memory = len(d.memory), append(d.memory, registration{})
	}
	n.address += uint64(limits.MemoryBytes)
	d.memory[key] = registration{n.address, b, remote, writable || remote&device.RemoteWrite != 0, false}
	d.usage.Registrations, d.usage.Pinned = d.usage.Registrations+1, d.usage.Pinned+len(b)
	return rdma.Memory{Addr: n.address, LocalKey: uint64(key), RemoteKey: uint64(key)}, nil
}

func (d *domain) RegisterGPU(m rdma.GPUMemory, remote device.Access, writable bool) (rdma.Memory, error) {
	if d.network.GPU == nil {
		return rdma.Memory{}, errors.ErrUnsupported
	}
	b, err := d.network.GPU(m)
	if err != nil {
		return rdma.Memory{}, err
	}
	memory, err := d.Register(b, remote, writable)
	if err == nil {
		d.network.mu.Lock()
		defer d.network.mu.Unlock()
		d.memory[memory.LocalKey].onGPU = true
	}
	return memory, err
}

func (d *domain) Deregister(m rdma.Memory) {
	d.network.mu.Lock()
	defer d.network.mu.Unlock()
	r := &d.memory[m.LocalKey]
	if r.free() || r.addr != m.Addr {
		panic("rdmatest: memory was deregistered twice")
	}
	if d.shared() && d.inUse(m.LocalKey) {
		panic("rdmatest: memory was deregistered under a pending request, which libfabric does not survive")
	}
	d.usage.Registrations, d.usage.Pinned = d.usage.Registrations-1, d.usage.Pinned-len(r.bytes)
	*r = registration{}
}

func (d *domain) inUse(key uint64) bool {
	for _, c := range d.network.conns {
		if c.domain == d && slices.ContainsFunc(c.queue[c.first:], func(r request) bool { return r.LocalKey == key }) {
			return true
		}
	}
	return false
}

var errProtection = errors.New("local protection error")

// resolve returns registered bytes, or nil.
func (d *domain) resolve(key, addr uint64, length uint32) ([]byte, *registration) {
	if key >= uint64(len(d.memory)) {
		return nil, nil
	}
	r := &d.memory[key]
	if at := addr - r.addr; at < uint64(len(r.bytes)) && uint64(length) <= uint64(len(r.bytes))-at {
		return r.bytes[at:][:length], r
	}
	return nil, nil
}

func (d *domain) Close() {
	d.network.mu.Lock()
	defer d.network.mu.Unlock()
	if d.conns > 0 || slices.ContainsFunc(d.memory, func(r registration) bool { return !r.free() }) {
		panic("rdmatest: a domain was closed before its connections or its memory")
	}
	d.usage.Domains--
}
