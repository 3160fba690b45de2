// Package rails manages the RDMA ports of one channel: it selects them, pairs them with a peer's ports, and pins memory on them. A rail is
// one local port.
//
// # Pairing and choosing ports
//
//   - Each port takes a partner in its own subnet, and otherwise a routed one. InfiniBand is never paired with
//     RoCE, and link-local addresses come last.
//   - Equal partners are paired in PCI order. If the hosts have different numbers of ports, equal names come first.
//     A port has several rails if the peer has more ports in its subnet.
//   - A test read of at most 2 s decides whether a rail works. If it fails, the port's other partners are tried,
//     also for frames, and the first that answers is kept. A rail that has never worked is tested again after
//     pauses that grow to 2 minutes.
//
// A batch is cut into slices of up to 1 MiB, and each rail gets as many as its measured speed allows. A rail that
// looks slow and gets no work is measured again. Adjacent requests are merged. Registered memory takes the ports of
// its own NUMA node, at both ends, so a transfer between different nodes joins ports with different numbers. Other
// local memory takes the ports of the nodes on which the process may run. The remaining ports are used if those are
// down, with one warning for each peer. In a rail-only network the local node decides, and the target then pins the
// region on those ports too, during the transfer.
//
// # Revocation
//
// An operation that is cut off revokes the keys that it has given out, so an evicted rank cannot complete a read of
// memory that is in use again. No registration is kept after its memory could be freed, so serry needs no hook in
// the allocator. Each world and each engine has its own protection domain. Collectives and expert parallelism only
// read, and register nothing for remote writes.
//
// # Registrations of serry's own memory
//
// A steady ep step, or a collective on memory from World.Alloc, therefore registers nothing. There are four
// exceptions:
//
//   - Rows that grow beyond their earlier size are registered again.
//   - With SERRY_SHM_BYTES set, scratch memory is treated as the program's memory.
//   - Some operations in place copy their input. That copy is also treated as the program's memory, if it does not
//     fit in the first 64 MiB of the memory of World.Alloc.
//   - The large parts of a one-shot reduction are staged.
package rails

import (
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device/rdma"
)

// Max is the maximum number of rails in a Set, so that a uint64 can hold any subset.
const Max = 64

// Set holds the rails of a channel. Each port is opened on first use. It is safe for concurrent use.
type Set struct {
	Budget *Budget // it may be replaced before the Set is used

	rails        []*Rail
	forced       bool
	prefer       func(b []byte) uint64
	defaultRails uint64 // the preferred rails for memory that is not pinned
	direct       gpuDirect

	memory
}

// New returns a Set of the first Max adapters. prefer returns the rails that suit a buffer as a bit mask; nil means all.
func New(adapters []rdma.Adapter, forced bool, prefer func(b []byte) uint64) *Set {
	if prefer == nil {
		prefer = func([]byte) uint64 { return ^uint64(0) }
	}
	s := &Set{Budget: NewBudget(MaxBudget), forced: forced, prefer: prefer, defaultRails: prefer(nil)}
	for i, a := range adapters[:min(len(adapters), Max)] {
		s.rails = append(s.rails, &Rail{Port: a.Port(), index: i, adapter: a, set: s})
	}
	return s
}

// Forced reports whether a peer that cannot be reached by RDMA is an error, rather than a reason to use TCP.
func (s *Set) Forced() bool { return s.forced }

// Rails returns the rails, which the caller must not change. A nil Set has none.
func (s *Set) Rails() []*Rail {
	if s == nil {
		return nil
	}
	return s.rails
}

// Ports describes the rails.
func (s *Set) Ports() (ports []rdma.Port) {
	for _, r := range s.Rails() {
		ports = append(ports, r.Port)
	}
	return ports
}

// Close unpins all memory and closes the ports. All connections must be closed, and all buffers put back. It is idempotent,
// and does nothing for a nil Set.
func (s *Set) Close() {
	if s == nil {
		return
	}
	s.memory.close()
	for _, r := range s.rails {
		r.close()
	}
}

// Rail is one port, with its protection domain and its staging buffers.
type Rail struct {
	Port    rdma.Port
	Lanes   atomic.Int32 // the number of outgoing connections on this rail, including those being set up
	index   int
	adapter rdma.Adapter
	set     *Set

	mu         sync.Mutex
	domain     rdma.Domain
	next       *Rail // the Rail that replaces this one after a reset of the device
	limits     Limits
	probe      *Buffer
	spare      []*Buffer
	quarantine []quarantined
	trimmer    *time.Timer // nil while there is nothing to trim
	closed     bool
}

// Limits describes what an open rail supports.
type Limits struct {
	rdma.Limits
	PieceShift uint // regions are pinned in pieces of 1<<PieceShift bytes
	shared     bool // the domain is an rdma.SharedDomain
}

// Bounds of Limits.PieceShift. A larger piece would make a peer wait too long for its registration.
const (
	MinPieceShift = 20
	MaxPieceShift = 30
)

// Name returns the device's name, with the port's number unless that is 1.
func Name(p rdma.Port) string {
	if p.Number > 1 {
		return fmt.Sprintf("%s:%d", p.Device, p.Number)
	}
	return p.Device
}

// Messenger returns the rail's adapter if it can carry messages, and otherwise nil.
func (r *Rail) Messenger() rdma.Messenger {
	m, _ := r.adapter.(rdma.Messenger)
	return m
}

// Mask returns the rail's bit in a subset.
func (r *Rail) Mask() uint64 { return 1 << r.index }

// current returns the Rail that serves the port now. After a reset of the device, that is a new Rail with its own domain. The old one is
// kept until the Set is closed, so that its connections, buffers and registrations can be released as usual.
func (r *Rail) current() *Rail {
	r.mu.Lock()
	defer r.mu.Unlock()
	if d, ok := r.domain.(rdma.MonitoredDomain); ok && r.next == nil && !r.closed && d.Lost() {
		r.next = &Rail{Port: r.Port, index: r.index, adapter: r.adapter, set: r.set}
	}
	if r.next != nil {
		return r.next.current()
	}
	return r
}

// open opens the rail if necessary. After it has succeeded, domain, limits and probe do not change.
func (r *Rail) open() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case r.closed:
		return fmt.Errorf("%s is closed", Name(r.Port))
	case r.domain != nil:
		return nil
	}
	domain, err := r.adapter.Open()
	if err != nil {
		return fmt.Errorf("cannot open %s: %w", Name(r.Port), err)
	}
	if r.probe, err = r.newBuffer(domain, 2*ProbeBytes, true); err != nil {
		domain.Close()
		return err
	}
	_, shared := domain.(rdma.SharedDomain)
	r.domain, r.limits = domain, Limits{domain.Limits(), MaxPieceShift, shared}
	for r.limits.PieceShift > MinPieceShift && 1<<r.limits.PieceShift > r.limits.MemoryBytes {
		r.limits.PieceShift--
	}
	return nil
}

// ProbeBytes is the size of the read that tests a new connection: a packet of the largest MTU.
const ProbeBytes = 4096

// End is the local end of an RDMA connection on a rail.
type End struct {
	rdma.Conn
	Rail   *Rail // the rail whose registrations and buffers it can use
	Limits Limits
	// Probe is 2*ProbeBytes of scratch memory for test reads. A peer reads its first half into the second half of its own Probe.
	Probe rdma.Memory
}

// NewEnd returns a connection that is not connected yet. A passive one only serves the peer's requests, and cannot post any.
func (r *Rail) NewEnd(passive bool) (End, error) {
	r = r.current()
	if err := r.open(); err != nil {
		return End{}, err
	}
	create := r.domain.NewConn
	if d, ok := r.domain.(rdma.PassiveDomain); ok && passive {
		create = d.NewPassiveConn
	}
	c, err := create()
	if err != nil {
		return End{}, fmt.Errorf("%s: %w", Name(r.Port), err)
	}
	return End{c, r, r.limits, r.probe.Memory}, nil
}

func (r *Rail) close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.domain != nil && !r.closed {
		if d, ok := r.domain.(rdma.SharedDomain); ok {
			d.Shutdown()
		}
		r.endQuarantine()
		for _, b := range append(r.spare, r.probe) {
			r.Free(b)
		}
		r.domain.Close()
	}
	if r.trimmer != nil {
		r.trimmer.Stop()
	}
	if r.next != nil {
		r.next.close()
	}
	r.spare, r.closed = nil, true
}
