package gpu

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
)

// Memory is device memory that several processes can map. Each mapping stays valid whatever happens to the other processes.
type Memory struct {
	Bytes  []byte  // the size is rounded up to the GPU's granularity
	Device *Device // the context that mapped it

	origin origin
	handle uint64

	mu             sync.Mutex
	export         Export // zero until it is exported
	lifelineWriter int    // the write end of the pipe export.Lifeline
	closed         bool
}

// origin records how a Memory was obtained, which decides how Close frees it.
type origin int

const (
	created   origin = iota // from cuMemCreate
	allocated               // from cuMemAlloc, on a GPU that cannot share memory
	imported                // imported from a peer's file descriptor
	legacyIPC               // from cuIpcOpenMemHandle
)

// Create allocates at least n bytes that can be exported by descriptor, and registered with a NIC if the GPU supports that. On a GPU
// without virtual memory management it returns plain memory that is not Shareable.
//
// If the GPU is full, Create calls the function that was set with OnExhaustion, which may wait for all work on the GPU, and tries once
// more.
func (d *Device) Create(n int) (*Memory, error) {
	m, err := d.create(n)
	if release := onExhaustion.Load(); errors.Is(err, ErrOutOfMemory) && release != nil && *release != nil {
		(*release)(d)
		return d.create(n)
	}
	return m, err
}

// createPlain allocates ordinary device memory, for a GPU that cannot share memory.
func (d *Device) createPlain(n int) (_ *Memory, err error) {
	b := d.sparePlain.take(n)
	if b == nil {
		b, err = d.Alloc(n)
	}
	if err != nil {
		return nil, err
	}
	return d.adopt(b, allocated, 0), nil
}

// create is like Create, but does not call the OnExhaustion function if the GPU is full.
func (d *Device) create(n int) (*Memory, error) {
	if !d.CanShare() {
		return d.createPlain(n)
	}
	size, err := d.roundUp(n)
	if err != nil {
		return nil, err
	}
	rdma := d.features&canShareRDMA != 0
	r, err := d.call(opCreate, nil, d.handle, size, bit(rdma))
	if err != nil && rdma && r.code != codeOutOfMemory {
		r, err = d.call(opCreate, nil, d.handle, size, 0)
	}
	if err != nil {
		return nil, fmt.Errorf("allocating %d bytes: %w", size, err)
	}
	return d.mapHandle(r.v[0], size, created, true)
}

// Import maps for reading the memory that a peer exported as fd. n is its whole size. The caller still owns fd. Import fails
// without peer access to the exporter's GPU.
func (d *Device) Import(fd, n int) (*Memory, error) { return d.importMemory(fd, n, false) }

// ImportWritable is Import for memory that this process also writes.
func (d *Device) ImportWritable(fd, n int) (*Memory, error) { return d.importMemory(fd, n, true) }

func (d *Device) importMemory(fd, n int, writable bool) (*Memory, error) {
	size, err := d.roundUp(n)
	if err != nil {
		return nil, err
	}
	r, err := d.call(opImport, nil, uint64(fd))
	if err != nil {
		return nil, err
	}
	return d.mapHandle(r.v[0], size, imported, writable)
}

func (d *Device) roundUp(n int) (uint64, error) {
	if err := checkSize(n); err != nil {
		return 0, err
	}
	r, err := d.call(opGranularity, nil, d.handle)
	if err != nil {
		return 0, err
	}
	return (uint64(n) + r.v[0] - 1) / r.v[0] * r.v[0], nil
}

func (d *Device) mapHandle(handle, size uint64, o origin, writable bool) (*Memory, error) {
	r, err := d.call(opMap, nil, handle, size, d.handle, bit(writable))
	if err != nil && !writable { // a platform may lack read-only mappings, and cuda.h does not say with which error
		r, err = d.call(opMap, nil, handle, size, d.handle, 1)
	}
	if err != nil {
		_ = d.do(opRelease, handle)
		return nil, err
	}
	return d.adopt(Bytes(r.v[0], int(size)), o, handle), nil
}

func (d *Device) adopt(b []byte, o origin, handle uint64) *Memory {
	m := &Memory{Bytes: b, Device: d, origin: o, handle: handle}
	mapped.edit(func(all []*Memory) []*Memory {
		i, _ := slices.BinarySearchFunc(all, Address(b), compareStart)
		return slices.Insert(all, i, m)
	})
	return m
}

// Shareable reports whether Export can succeed.
func (m *Memory) Shareable() bool { return m.origin == created }

// Close unmaps the memory, which no pending work of this process may use. Peers that imported it keep it. m may be nil.
func (m *Memory) Close() {
	if m == nil {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return
	}
	m.closed = true
	mapped.edit(func(all []*Memory) []*Memory {
		return slices.DeleteFunc(all, func(other *Memory) bool { return other == m })
	})
	m.closeExport()
	switch d := m.Device; m.origin {
	case allocated:
		d.sparePlain.put(m.Bytes)
	case legacyIPC:
		d.closeIPC(m.Bytes)
	default:
		_ = d.do(opUnmap, Address(m.Bytes), uint64(len(m.Bytes)))
		_ = d.do(opRelease, m.handle)
	}
}

// Owner returns the Memory from Create that contains b, and b's offset in it, or nil.
func Owner(b []byte) (m *Memory, offset int) {
	m, offset = mapped.find(b)
	if m == nil || m.origin != created && m.origin != allocated {
		return nil, 0
	}
	return m, offset
}

// mapped holds every open Memory.
var mapped memoryTable

// memoryTable is a copy-on-write list of Memory, sorted by address. Readers take no lock, and mu serializes the writers.
type memoryTable struct {
	mu  sync.Mutex
	all atomic.Pointer[[]*Memory]
}

func compareStart(m *Memory, address uint64) int { return cmp.Compare(Address(m.Bytes), address) }

func (t *memoryTable) list() []*Memory {
	if all := t.all.Load(); all != nil {
		return *all
	}
	return nil
}

func (t *memoryTable) edit(change func([]*Memory) []*Memory) {
	t.mu.Lock()
	defer t.mu.Unlock()
	all := change(slices.Clone(t.list()))
	t.all.Store(&all)
}

func (t *memoryTable) find(b []byte) (*Memory, int) {
	all := t.list()
	i, _ := slices.BinarySearchFunc(all, Address(b)+1, compareStart)
	if i == 0 {
		return nil, 0
	}
	m := all[i-1]
	if offset := Address(b) - Address(m.Bytes); offset+uint64(len(b)) <= uint64(len(m.Bytes)) {
		return m, int(offset)
	}
	return nil, 0
}
