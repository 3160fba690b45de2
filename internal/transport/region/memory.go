package region

import (
	"cmp"
	"errors"
	"slices"
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/device/host"
)

// Each shared allocation uses a descriptor, so Allocate returns private memory below minShared bytes and after maxAllocations.
const (
	minShared      = 1 << 20
	maxAllocations = 256
)

// Memory is a result of Allocate that peers on this host can map.
type Memory struct {
	Bytes []byte

	segment *host.Segment
	huge    *hugePages // nil if the pages are small

	mu     sync.Mutex
	onFree map[*func()]bool // nil once it is freed
}

// allocations lists every Memory of the process by address. Readers take no lock.
var allocations struct {
	mu   sync.Mutex
	list atomic.Pointer[[]*Memory]
}

func allocated() []*Memory {
	if list := allocations.list.Load(); list != nil {
		return *list
	}
	return nil
}

// Allocate returns zeroed memory outside Go's heap, whose pages are committed as they are written. It returns shared memory if it can.
//
// huge is for a large pool, which would take ten times as long to fill with small pages. Such memory stays private if the kernel has no
// huge pages for shared memory. It is also excluded from forked children and from core dumps.
func Allocate(size int, huge bool) ([]byte, error) {
	// Map private memory first, because the kernel checks only private mappings against its overcommit limit.
	private, err := unix.Mmap(-1, 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	if err != nil {
		return nil, err
	}
	b := private
	if m := share(size, huge); m != nil {
		_ = unix.Munmap(private)
		b = m.Bytes
	}
	advise(b, huge)
	return b, nil
}

func share(size int, huge bool) *Memory {
	allocations.mu.Lock()
	defer allocations.mu.Unlock()
	if size < minShared || len(allocated()) >= maxAllocations {
		return nil
	}
	segment, err := host.CreateSparse("serry-region", size, 0)
	if err != nil {
		return nil
	}
	m := &Memory{Bytes: segment.Bytes()[:size:size], segment: segment, onFree: map[*func()]bool{}}
	if huge {
		page := host.HugePageSize()
		if size < page || !commitHuge(m.Bytes[:page]) {
			_ = segment.Close()
			return nil
		}
		m.huge = newHugePages(m.Bytes, page, commitHuge)
	}
	list := append(slices.Clone(allocated()), m)
	slices.SortFunc(list, func(a, b *Memory) int { return cmp.Compare(cma.Addr(a.Bytes), cma.Addr(b.Bytes)) })
	allocations.list.Store(&list)
	return m
}

// Free releases a result of Allocate. Peers drop their mappings of it soon afterwards.
func Free(b []byte) error {
	allocations.mu.Lock()
	defer allocations.mu.Unlock()
	m := Owner(b)
	if m == nil && unix.Munmap(b) == nil { // unix.Munmap rejects anything but a whole result of unix.Mmap
		return nil
	}
	if m == nil || len(b) != len(m.Bytes) {
		return errors.New("the memory is not one whole allocation, or was freed before")
	}
	list := slices.DeleteFunc(slices.Clone(allocated()), func(other *Memory) bool { return other == m })
	allocations.list.Store(&list)
	m.mu.Lock()
	defer m.mu.Unlock()
	for fn := range m.onFree {
		(*fn)()
	}
	m.onFree = nil
	return m.segment.Close()
}

// Owner returns the Memory that contains b, or nil.
func Owner(b []byte) *Memory {
	list, at := allocated(), cma.Addr(b)
	i, _ := slices.BinarySearchFunc(list, at, func(m *Memory, at uint64) int { return cmp.Compare(cma.Addr(m.Bytes)+uint64(len(m.Bytes))-1, at) })
	if i == len(list) || len(b) == 0 || at < cma.Addr(list[i].Bytes) || at-cma.Addr(list[i].Bytes)+uint64(len(b)) > uint64(len(list[i].Bytes)) {
		return nil
	}
	return list[i]
}

// SpanOf returns b as a span. The span is Shared only if b is a whole Memory, because a peer that maps it can read the entire file.
func SpanOf(b []byte) device.Span {
	if m := Owner(b); m != nil && len(b) == len(m.Bytes) {
		return device.Span{Bytes: b, Shared: true, FD: m.segment.FD()}
	}
	return device.Span{Bytes: b}
}

// Lend returns a read-only descriptor of the memory, which the caller closes. Unless forget was called, Free calls onFree before it unmaps
// the memory.
func (m *Memory) Lend(onFree func()) (fd int, forget func(), err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.onFree == nil {
		return -1, nil, ErrNotMapped
	}
	if fd, err = m.segment.ReadOnlyFD(); err != nil {
		return -1, nil, err
	}
	m.onFree[&onFree] = true
	return fd, func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		delete(m.onFree, &onFree)
	}, nil
}
