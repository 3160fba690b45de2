package rma

import (
	"net"
	"runtime/debug"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/compute/vec"
)

// mapping is another process's memory, mapped read-only. It is valid as long as its lease holds. The lease is the socket over which the
// file was passed, and on which nothing more is sent. The owner shuts that socket down before it reuses the memory, and the kernel does so
// when the owner dies.
type mapping struct {
	segment *host.Segment
	bytes   []byte
	socket  *net.UnixConn
	lease   syscall.RawConn

	key             device.Key // set if this maps a target's region
	initiator, addr uint64     // set if this maps an initiator's local memory: its id, and the address there
}

// receiveMapping receives a descriptor from a socket, and maps its file.
func receiveMapping(socket *net.UnixConn, size, fileSize uint64) (*mapping, error) {
	lease, err := socket.SyscallConn()
	if err != nil {
		return nil, err
	}
	segment, err := receiveSegment(socket, int(fileSize))
	if err != nil {
		return nil, err
	}
	return &mapping{segment: segment, bytes: segment.Bytes()[:size:size], socket: socket, lease: lease}, nil
}

// source returns the bytes that an entry asks for, or nil if they are not in the mapping. initiator is 0 for a read.
func (m *mapping) source(e *entry, initiator uint64) []byte {
	offset, size := e.offset, uint64(len(m.bytes))
	if initiator != 0 {
		offset = e.source - m.addr
	}
	if m.initiator != initiator || initiator == 0 && m.key != e.key || offset > size || e.extent > size-offset {
		return nil
	}
	return m.bytes[offset:][:e.length]
}

// lease wraps either end of a mapping's socket, so that a Server can treat it as a fencer.
type lease struct{ *net.UnixConn }

// fence ends the lease. Unlike Close, that also holds if a forked child has the descriptor.
func (l lease) fence() { _, _ = l.CloseWrite(), l.CloseRead() }

// await returns when the lease has ended.
func (l lease) await() {
	_ = l.SetDeadline(time.Time{})
	_, _ = l.Read(make([]byte, 1))
}

// mappings is the set of mappings that lanes can copy from.
type mappings struct {
	mu  sync.RWMutex // read-locked during a copy
	all []*mapping
}

// keep adds a mapping to the set and blocks until its lease ends. It then unmaps it, so that the owner's memory can be freed.
func (x *mappings) keep(m *mapping) {
	x.mu.Lock()
	x.all = append(x.all, m)
	x.mu.Unlock()
	lease{m.socket}.await()
	x.mu.Lock()
	x.all = slices.DeleteFunc(x.all, func(other *mapping) bool { return other == m })
	x.mu.Unlock()
	_ = m.segment.Close()
}

func (x *mappings) find(e *entry, initiator uint64) *mapping {
	for _, m := range x.all {
		if m.source(e, initiator) != nil {
			return m
		}
	}
	return nil
}

// has reports whether entries[0] lies in a mapping.
func (x *mappings) has(entries []entry, initiator uint64) bool {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return x.find(&entries[0], initiator) != nil
}

// gather fills each dst[i] with the bytes of entries[i] from the mappings. If it returns false, the caller must use another method, which
// also finds the error if there is one.
//
// A read checks the lease after its copy, since the key may be revoked at any time. A pull checks it before, since the initiator keeps its
// memory during a write, but may have freed an earlier allocation at the same address. A pull also asks its gate after each stepBytes.
func (x *mappings) gather(dst [][]byte, entries []entry, initiator uint64, probe *leaseProbe, gate *writeGate) (done bool) {
	x.mu.RLock()
	defer x.mu.RUnlock()
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true)) // a destination may have been unmapped
	defer func() {
		if r := recover(); r != nil {
			if _, fault := r.(interface{ Addr() uintptr }); !fault {
				panic(r)
			}
		}
	}()
	unchecked := 0
	for i := 0; i < len(entries); {
		m, first := x.find(&entries[i], initiator), i
		if m == nil || initiator != 0 && !probe.holds(m) {
			return false
		}
		for ; i < len(entries); i++ {
			src := m.source(&entries[i], initiator)
			if src == nil {
				break
			}
			for at := 0; at < len(src); at += stepBytes {
				if gate != nil && unchecked >= stepBytes {
					if !gate.admits(now()) {
						return false
					}
					unchecked = 0
				}
				n := min(stepBytes, len(src)-at)
				vec.Move(dst[i][at:at+n], src[at:at+n], int(entries[i].extent))
				unchecked += n
			}
		}
		if initiator == 0 && !probe.holds(m) {
			for _, b := range dst[first:i] { // the memory may have had another use during the copy
				clear(b)
			}
			return false
		}
	}
	return true
}

// leaseProbe checks leases for one goroutine, without allocating.
type leaseProbe struct {
	run   func(fd uintptr)
	ended bool
}

func (p *leaseProbe) holds(m *mapping) bool {
	if p.run == nil {
		p.run = func(fd uintptr) { p.ended = isReadable(fd) }
	}
	return m.lease.Control(p.run) == nil && !p.ended
}
