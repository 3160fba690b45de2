package rails

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/transport/region"
)

// memory tracks the RDMA registrations of a table's regions. Regions are registered in pieces of a fixed size. A piece is pinned on a rail
// by Pin, or when a peer first asks for it, and stays pinned until its key is revoked. No registration outlives its memory, because none
// outlives its key.
type memory struct {
	table      *region.Table
	hasWriters atomic.Bool // some piece has had an entry in piece.writers

	mu     sync.RWMutex
	bySlot []*pinned // indexed by Key.ID; an entry is reused for the next key of its slot
	byAddr []*pinned // the regions that Pin has made usable as local memory, sorted by address
}

// pinned holds the registrations of one region.
type pinned struct {
	mu     sync.Mutex // held while pieces are registered; taken after memory.mu
	key    device.Key // zero once it is revoked
	bytes  []byte
	gpu    *gpu.Device
	access device.Access
	pieces []piece // sorted by index

	// Set by Pin, and constant while the region is in byAddr:
	addr      uint64
	writable  bool
	preferred uint64
	layout    Layout
	local     [][]rdma.Memory // indexed by rail and piece; nil for a rail on which Pin has not pinned the region
	localOn   []*Rail         // for each rail index, the Rail whose domain holds the registrations in local
}

// piece is the registration of one piece or stripe of a region on one rail.
type piece struct {
	rail  *Rail
	index uint64 // the piece's number, or a stripe's number with StripeBit
	rdma.Memory
	granted bool  // its remote key has been given to a peer
	writers lanes // on a shared endpoint, the lanes that were granted write access
}

// Attach makes the Set serve the regions of a table. It is called once, before any other use of either.
func (s *Set) Attach(t *region.Table) {
	s.table = t
	t.OnRevoke(s.revoke)
	t.OnRekey(s.rekey)
	t.OnOwnGPUMemory(func(k device.Key) { _ = s.Pin(k, true) }) // if pinning fails, the memory is staged
}

// find returns the entry of a key with its mutex locked, or device.ErrKey.
func (m *memory) find(k device.Key) (*pinned, error) {
	m.table.RLock()
	b, access, err := m.table.Lookup(k)
	var p *pinned
	var d *gpu.Device
	if err == nil {
		d = m.table.GPU(k)
		m.mu.Lock()
		for uint64(len(m.bySlot)) <= k.ID {
			m.bySlot = append(m.bySlot, nil)
		}
		if m.bySlot[k.ID] == nil {
			m.bySlot[k.ID] = new(pinned)
		}
		p = m.bySlot[k.ID]
		m.mu.Unlock()
	}
	m.table.RUnlock()
	if err != nil {
		return nil, err
	}
	// Check the key again under the entry's lock, which a later revoke must take. The table's lock is released first, because the entry may
	// be locked for a slow registration, which would then block all other regions.
	p.mu.Lock()
	if p.key != k {
		if !m.table.Valid(k) {
			p.mu.Unlock()
			return nil, device.ErrKey
		}
		p.key, p.bytes, p.gpu, p.access = k, b, d, access
	}
	return p, nil
}

// piece returns the registration of a piece on an open rail, and creates it if necessary.
func (p *pinned) piece(r *Rail, index uint64) (*piece, error) {
	i, _ := slices.BinarySearchFunc(p.pieces, index, func(x piece, index uint64) int { return cmp.Compare(x.index, index) })
	for ; i < len(p.pieces) && p.pieces[i].index == index; i++ {
		if p.pieces[i].rail == r {
			return &p.pieces[i], nil
		}
	}
	m, err := r.pin(p.bytesOf(r, index), p.gpu, p.access, p.writable)
	if err != nil {
		return nil, err
	}
	p.pieces = slices.Insert(p.pieces, i, piece{rail: r, index: index, Memory: m})
	return &p.pieces[i], nil
}

// bytesOf returns the memory of a piece or a stripe, or nil if the index is out of range.
func (p *pinned) bytesOf(r *Rail, index uint64) []byte {
	shift := r.limits.PieceShift
	if index&StripeBit != 0 {
		index, shift = index&^StripeBit, uint(p.layout.Shift)
	}
	if shift == 0 || index > uint64(len(p.bytes)-1)>>shift {
		return nil
	}
	b := p.bytes[index<<shift:]
	return b[:min(len(b), 1<<shift)]
}

// Grant is what a peer needs to access one piece of a region.
type Grant struct {
	Size      uint64 // the size of the whole region
	Access    device.Access
	Addr, Key uint64 // the piece's address and remote key; zero if the region has no such piece
	Flush     bool   // writes to the piece must be followed by a flush of its GPU
	Bounce    bool   // the rail is too far from the GPU, so use a bounce buffer; Addr and Key are not set
	Layout    Layout // if Layout.Ports is set, Addr and Key are not, and the peer should ask on those ports
}

// Grantee describes the lane (a connection of package rma) that asks for a grant.
type Grantee struct {
	Lane    uint64
	Bounces bool // the peer understands Grant.Bounce, which earlier releases do not
	Follows bool // the peer can switch to other ports, and does not know the region's Layout yet
}

// Grant pins a piece of a region on r, and returns what a peer needs to access it. NewEnd must have opened r. The error is device.ErrKey or
// a PinError. d is the region's GPU, if it has one.
func (m *memory) Grant(r *Rail, to Grantee, k device.Key, index uint64) (_ Grant, d *gpu.Device, _ error) {
	p, err := m.find(k)
	if err != nil {
		return Grant{}, nil, err
	}
	defer p.mu.Unlock()
	g := Grant{Size: uint64(len(p.bytes)), Access: p.access, Flush: p.gpu != nil && p.gpu.NeedsFlush(p.bytes)}
	if p.bytesOf(r, index) == nil {
		return g, p.gpu, nil
	}
	if l := p.layout; to.Follows && l.Ports != 0 && (l.Shift > 0 || l.Ports&r.Mask() == 0) {
		g.Flush, g.Layout = false, l
		return g, p.gpu, nil
	}
	if to.Bounces && !r.reaches(p.gpu) {
		r.warnOfDistance(p.gpu)
		g.Flush, g.Bounce = false, true
		return g, p.gpu, nil
	}
	if r.limits.shared {
		p.unpinIf(func(x piece) bool { return x.writers.count >= maxWriters })
	}
	x, err := p.piece(r, index)
	if err != nil {
		return Grant{}, nil, err
	}
	if r.limits.shared && p.access&device.RemoteWrite != 0 {
		m.hasWriters.Store(true)
		x.writers.add(to.Lane)
	}
	g.Addr, g.Key, x.granted = x.Addr, x.RemoteKey, true
	return g, p.gpu, nil
}

// after returns the index of the first region in byAddr that ends after addr.
func (m *memory) after(addr uint64) int {
	low, high := 0, len(m.byAddr)
	for low < high {
		if mid := (low + high) / 2; m.byAddr[mid].addr+uint64(len(m.byAddr[mid].bytes)) <= addr {
			low = mid + 1
		} else {
			high = mid
		}
	}
	return low
}

// Unlist stops new requests from using a region as local memory. The region's owner then drains the requests in flight, and revokes the
// key.
func (m *memory) Unlist(k device.Key) { m.unlist(k) }

func (m *memory) unlist(k device.Key) *pinned {
	m.mu.Lock()
	defer m.mu.Unlock()
	if k.ID >= uint64(len(m.bySlot)) {
		return nil
	}
	p := m.bySlot[k.ID]
	if i := slices.Index(m.byAddr, p); i >= 0 && p.key == k {
		m.byAddr = slices.Delete(m.byAddr, i, i+1)
	}
	return p
}

// revoke unpins a region. The table calls it after the key has become invalid, and before its slot is reused.
func (m *memory) revoke(k device.Key) {
	if p := m.unlist(k); p != nil {
		p.mu.Lock()
		defer p.mu.Unlock()
		if p.key == k { // otherwise rekey has moved the registrations to a new key
			p.reset()
		}
	}
}

// rekey moves the registrations of a region to its new key. The server closes the connections that hold grants for the old key. On a shared
// endpoint that would not stop their requests, so the pieces that may have been granted there are unpinned.
func (m *memory) rekey(old, next device.Key) {
	m.mu.Lock()
	if old.ID >= uint64(len(m.bySlot)) || m.bySlot[old.ID] == nil {
		m.mu.Unlock()
		return
	}
	p := m.bySlot[old.ID]
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.key == old {
		p.key = next
	}
	m.mu.Unlock()
	p.unpinIf(func(x piece) bool {
		return x.rail.limits.shared && (x.writers.count > 0 || p.access&device.RemoteWrite == 0)
	})
}

// reset unpins the region and clears the entry. The caller holds p.mu.
func (p *pinned) reset() {
	p.unpinIf(func(piece) bool { return true })
	p.key, p.bytes, p.writable, p.local, p.layout = device.Key{}, nil, false, nil, Layout{}
}

func (m *memory) close() {
	m.mu.Lock()
	all := m.bySlot
	m.bySlot, m.byAddr = nil, nil
	m.mu.Unlock()
	for _, p := range all {
		if p != nil {
			p.mu.Lock()
			p.reset()
			p.mu.Unlock()
		}
	}
}

// Preferred returns the rails that are closest to the local memory b, as a bit mask.
func (s *Set) Preferred(b []byte, onGPU bool) uint64 {
	l := s.Locals()
	defer l.Done()
	if p := l.region(b); p != nil {
		return p.preferred
	}
	if onGPU {
		return s.prefer(b)
	}
	return s.defaultRails
}

// Locals looks up local memory among the pinned regions. It holds a read lock, so the regions stay pinned until Done.
type Locals struct {
	m    *memory
	last *pinned
}

// Locals begins a lookup.
func (m *memory) Locals() Locals {
	m.mu.RLock()
	return Locals{m: m}
}

// Done ends the lookup.
func (l *Locals) Done() { l.m.mu.RUnlock() }

func (p *pinned) contains(b []byte) bool {
	offset, size := cma.Addr(b)-p.addr, uint64(len(p.bytes))
	return offset < size && uint64(len(b)) <= size-offset
}

func (l *Locals) region(b []byte) *pinned {
	if l.last != nil && l.last.contains(b) {
		return l.last
	}
	if i := l.m.after(cma.Addr(b)); i < len(l.m.byAddr) && l.m.byAddr[i].contains(b) {
		l.last = l.m.byAddr[i]
		return l.last
	}
	return nil
}

// Find returns the address and local key with which a request on r can access the first n bytes of b. n ends at a piece boundary. n is 0 if
// b must be staged: it is not pinned on r, store is set and it is read-only, or r is a shared endpoint, which cannot cancel requests.
func (l *Locals) Find(r *Rail, b []byte, store bool) (addr, key uint64, n int) {
	p := l.region(b)
	if p == nil || r.limits.shared || p.local[r.index] == nil || p.localOn[r.index] != r || store && !p.writable {
		return 0, 0, 0
	}
	offset, size := cma.Addr(b)-p.addr, uint64(1)<<r.limits.PieceShift
	m, within := &p.local[r.index][offset>>r.limits.PieceShift], offset&(size-1)
	return m.Addr + within, m.LocalKey, int(min(uint64(len(b)), size-within))
}
