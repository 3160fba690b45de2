// Package region is the table of registered memory that the transports of a channel share. Peers on the same host read the table
// directly (View), so a one-sided read needs no help from its owner.
package region

import (
	crand "crypto/rand"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

const (
	pageSlots = 256
	maxPages  = 4096

	// MaxRegions is the maximum number of regions in a Table.
	MaxRegions = pageSlots * maxPages
)

// slot is the table entry of a region, which peers on this host read directly. Its secret is 0 while it is free.
type slot struct {
	secret             atomic.Uint64
	addr, size, access uint64
}

const slotBytes = 32

// onGPU is set in slot.access, above the bits of a device.Access.
const onGPU = 1 << 8

// mappable is set in the secret of a Shared region, so that peers can tell from the key that they may map it.
const mappable = 1

// Mappable reports whether a key is that of a region that peers on its host can map.
func Mappable(k device.Key) bool { return k.Secret&mappable != 0 }

// transient is set in the secret of a Transient region.
const transient = 2

// marks are the bits of a secret that are not random.
const marks = mappable | transient

// Transient reports whether a key belongs to a region that was registered with Span.Transient.
func Transient(k device.Key) bool { return k.Secret&transient != 0 }

// page holds pageSlots entries of a Table. slots must come first, because a View takes the page's address for that of the first slot.
type page struct {
	slots [pageSlots]slot
	spans [pageSlots]device.Span
	gpus  [pageSlots]*gpu.Device
}

// Table is a device.Registry. A key's ID is the index of its slot, and its secret is random.
type Table struct {
	mu    sync.RWMutex     // a read lock keeps all keys valid; Register does not take it
	pages *[maxPages]*page // neither the directory nor a page ever moves
	used  atomic.Uint64    // the number of slots that have ever been used

	onRevoke []func(device.Key)
	onRekey  []func(old, next device.Key)
	onOwnGPU func(device.Key)

	alloc  sync.Mutex // guards what follows
	free   []uint64
	random *rand.ChaCha8
}

// NewTable returns an empty table.
func NewTable() *Table {
	var seed [32]byte
	_, _ = crand.Read(seed[:])
	return &Table{pages: new([maxPages]*page), random: rand.NewChaCha8(seed)}
}

// Register implements device.Registry. It recognises GPU memory once the driver is loaded.
func (t *Table) Register(s device.Span, access device.Access) (device.Key, error) {
	if len(s.Bytes) == 0 {
		return device.Key{}, errors.New("cannot register an empty region")
	}
	d, err := gpu.Locate(s.Bytes)
	if err != nil {
		return device.Key{}, err
	}
	if d != nil {
		_ = kernels.Load(d) // load now instead of at the first transfer; without kernels, transfers use plain copies
	}
	key, err := t.add(s, d, access)
	if d != nil && err == nil && t.onOwnGPU != nil {
		if m, _ := gpu.Owner(s.Bytes); m != nil && len(m.Bytes) == len(s.Bytes) {
			t.onOwnGPU(key)
		}
	}
	return key, err
}

func (t *Table) add(s device.Span, d *gpu.Device, access device.Access) (device.Key, error) {
	t.alloc.Lock()
	defer t.alloc.Unlock()
	id := t.used.Load()
	switch n := len(t.free); {
	case n > 0:
		id, t.free = t.free[n-1], t.free[:n-1]
	case id == MaxRegions:
		return device.Key{}, fmt.Errorf("%d regions are registered, which is the limit: register fewer and larger ones", MaxRegions)
	default:
		if id%pageSlots == 0 {
			t.pages[id/pageSlots] = new(page)
		}
		t.used.Add(1)
	}
	key := device.Key{ID: id}
	for key.Secret == 0 {
		key.Secret = t.random.Uint64() &^ marks
	}
	if s.Shared && d == nil {
		key.Secret |= mappable
	}
	if s.Transient {
		key.Secret |= transient
	}
	p := t.pages[id/pageSlots]
	p.spans[id%pageSlots], p.gpus[id%pageSlots] = s, d
	e := &p.slots[id%pageSlots]
	e.addr, e.size, e.access = cma.Addr(s.Bytes), uint64(len(s.Bytes)), uint64(access)
	if d != nil {
		e.access |= onGPU
	}
	e.secret.Store(key.Secret)
	return key, nil
}

// Revoke implements device.Registry.
func (t *Table) Revoke(k device.Key) {
	t.mu.Lock()
	e, span := t.find(k)
	if e != nil {
		e.secret.Store(0)
		*span = device.Span{}
	}
	t.mu.Unlock()
	if e == nil {
		return
	}
	for _, fn := range t.onRevoke {
		fn(k)
	}
	t.alloc.Lock()
	t.free = append(t.free, k.ID)
	t.alloc.Unlock()
}

// Rekey revokes a key, and returns a new one for the same region. Transports may keep what they have set up for its memory.
func (t *Table) Rekey(k device.Key) (next device.Key, _ error) {
	t.alloc.Lock()
	for next = k; next == k || next.Secret&^marks == 0; {
		next.Secret = t.random.Uint64()&^marks | k.Secret&marks
	}
	t.alloc.Unlock()
	t.mu.Lock()
	e, _ := t.find(k)
	if e != nil {
		e.secret.Store(next.Secret)
	}
	t.mu.Unlock()
	if e == nil {
		return device.Key{}, device.ErrKey
	}
	for _, fn := range t.onRekey {
		fn(k, next)
	}
	for _, fn := range t.onRevoke {
		fn(k)
	}
	return next, nil
}

// OnRekey makes Rekey call fn after the old key has become invalid, and before the OnRevoke functions. OnRekey must be called before the
// table is used.
func (t *Table) OnRekey(fn func(old, next device.Key)) { t.onRekey = append(t.onRekey, fn) }

// OnRevoke makes Revoke and Rekey call fn after a key has become invalid, and before its ID is reused. It is for transports that access
// memory without going through the table. OnRevoke must be called before the table is used.
func (t *Table) OnRevoke(fn func(device.Key)) { t.onRevoke = append(t.onRevoke, fn) }

// OnOwnGPUMemory makes Register call fn for a region that is a whole gpu.Memory, which serry also uses as local memory. OnOwnGPUMemory must
// be called before the table is used.
func (t *Table) OnOwnGPUMemory(fn func(device.Key)) { t.onOwnGPU = fn }

// Valid reports whether a key is valid now. It needs no lock.
func (t *Table) Valid(k device.Key) bool {
	e, _ := t.find(k)
	return e != nil
}

// Lookup returns a whole region and its access rights, or device.ErrKey. The caller holds RLock.
func (t *Table) Lookup(k device.Key) ([]byte, device.Access, error) {
	e, span := t.find(k)
	if e == nil {
		return nil, 0, device.ErrKey
	}
	return span.Bytes, device.Access(e.access), nil
}

// GPU returns the GPU that holds the region of a valid key, or nil for host memory. The caller holds RLock.
func (t *Table) GPU(k device.Key) *gpu.Device { return t.pages[k.ID/pageSlots].gpus[k.ID%pageSlots] }

func (t *Table) find(k device.Key) (*slot, *device.Span) {
	if k.ID >= t.used.Load() || k.Secret == 0 {
		return nil, nil
	}
	p, i := t.pages[k.ID/pageSlots], k.ID%pageSlots
	if p.slots[i].secret.Load() != k.Secret {
		return nil, nil
	}
	return &p.slots[i], &p.spans[i]
}

// RLock keeps all keys valid until RUnlock. Revoke waits for it, so hold it only for one copy or one non-blocking system call.
func (t *Table) RLock() { t.mu.RLock() }

// RUnlock ends RLock.
func (t *Table) RUnlock() { t.mu.RUnlock() }

// Resolve returns n bytes of a region at offset, or device.ErrKey, ErrAccess or ErrRange. The caller must hold RLock while it uses the
// bytes, and must not access them with the CPU if Table.GPU returns a device.
func (t *Table) Resolve(k device.Key, offset, n uint64, need device.Access) ([]byte, error) {
	e, span := t.find(k)
	if e == nil {
		return nil, device.ErrKey
	}
	if err := Check(e.size, device.Access(e.access), offset, n, need); err != nil {
		return nil, err
	}
	b := span.Bytes[offset : offset+n : offset+n]
	if span.Shared && need == device.RemoteWrite {
		Commit(b, writeAhead)
	}
	return b, nil
}

// Span returns what was registered under a key that allows reading. The caller holds RLock.
func (t *Table) Span(k device.Key) (device.Span, error) {
	if _, err := t.Resolve(k, 0, 0, device.RemoteRead); err != nil {
		return device.Span{}, err
	}
	_, span := t.find(k)
	return *span, nil
}

// Check returns device.ErrAccess or ErrRange unless a region of this size and with these rights allows an access.
func Check(size uint64, have device.Access, offset, n uint64, need device.Access) error {
	switch {
	case have&need != need:
		return device.ErrAccess
	case offset > size || n > size-offset:
		return device.ErrRange
	}
	return nil
}
