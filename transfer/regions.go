package transfer

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/internal/transport/rails"
	"github.com/serry-project/serry/internal/transport/region"
)

// RegionOptions describe memory to register.
type RegionOptions struct {
	Name     string // optional; unique in the engine
	ReadOnly bool   // peers may not write it; implied by a read-only mapping
	Listed   bool   // every peer that can connect learns its key from Peer.Regions
	// Location, such as "cpu:0" or "cuda:1", makes Register fail if the memory is not on the host or on that GPU, respectively. It is
	// optional, because Register determines the location from the address.
	Location string
}

// RegionInfo describes a listed region of a peer.
type RegionInfo struct {
	Name string
	Key  Key
	Addr uint64 // in its owner's address space
	Size uint64
}

// Register makes b accessible to peers that have the returned key, and usable as the local memory of requests. b must stay mapped
// until Unregister or Close has returned. Regions must not overlap. On a host with RDMA it is pinned. It may be GPU memory.
func (e *Engine) Register(b []byte, o RegionOptions) (Key, error) {
	if e.regions.rails != nil {
		region.Commit(b, 0)
	}
	key, err := e.regions.add(b, o)
	if err == nil {
		err = e.pin(key)
	}
	if err != nil {
		return Key{}, fmt.Errorf("transfer: register %d bytes at %#x: %w", len(b), cma.Addr(b), err)
	}
	return key, nil
}

// pin registers a region with the RDMA adapters. If that fails and RDMA is not forced, batches that need it go over TCP.
func (e *Engine) pin(k Key) error {
	set, r := e.regions.rails, e.regions.find(k)
	if set == nil || r == nil {
		return nil
	}
	err := set.Pin(k, r.writable)
	if err != nil && set.Forced() {
		_ = e.Unregister(k)
		return classified{err, ErrInvalid}
	}
	if err != nil {
		e.pinWarning.Do(func() { e.settings.Log.Warn("RDMA is not available for some memory; using TCP for it", "reason", err) })
	}
	return nil
}

// Unregister ends all access to a region: by peers, and by this engine's own batches, which fail with ErrCanceled. When it returns,
// nothing lands in the memory any more, and it may be reused or freed.
func (e *Engine) Unregister(k Key) error {
	stop := func(r *registered) {
		e.running.stop(errUnregistered, func(requests []Request) bool { return slices.ContainsFunc(requests, r.overlaps) })
	}
	if r := e.regions.find(k); r != nil && e.regions.rails != nil { // stop the batches first, because the adapter must not use unpinned memory
		e.regions.rails.Unlist(k)
		stop(r)
	}
	r, err := e.regions.remove(k)
	if err != nil {
		return fmt.Errorf("transfer: unregister: %w", err)
	}
	stop(r)
	return nil
}

// Rekey has the effect of Unregister and then Register, but does not pin the memory again. It returns the region's new key.
func (e *Engine) Rekey(k Key) (Key, error) {
	r, err := e.regions.rekey(k)
	if err != nil {
		return Key{}, fmt.Errorf("transfer: rekey: %w", err)
	}
	e.running.stop(errUnregistered, func(requests []Request) bool { return slices.ContainsFunc(requests, r.overlaps) })
	return r.Key, nil
}

var errUnregistered = fmt.Errorf("%w: its local memory was unregistered", ErrCanceled)

// registered is a region of this engine. It is immutable once it is in the index, so it may be read without the lock.
type registered struct {
	RegionInfo
	listed   bool
	writable bool // this process can write the memory
	serial   uint64
	gpu      *gpu.Device
	added    time.Time
}

func (r *registered) overlaps(q Request) bool {
	at := cma.Addr(q.Local)
	return len(q.Local) > 0 && at < r.Addr+r.Size && r.Addr < at+uint64(len(q.Local))
}

func (r *registered) contains(b []byte) bool {
	offset := cma.Addr(b) - r.Addr
	return offset < r.Size && uint64(len(b)) <= r.Size-offset
}

// regions indexes an engine's registered memory by address, key and name.
type regions struct {
	table *region.Table
	rails *rails.Set // nil without RDMA

	mu          sync.RWMutex
	byAddr      []*registered
	byKey       map[Key]*registered
	names       map[string]bool
	serial      uint64
	listedBytes int
	closed      bool
}

// after returns the index of the first region that ends after addr.
func (x *regions) after(addr uint64) int {
	i, _ := slices.BinarySearchFunc(x.byAddr, addr, func(r *registered, addr uint64) int { return cmp.Compare(r.Addr+r.Size-1, addr) })
	return i
}

func (x *regions) find(k Key) *registered {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return x.byKey[k]
}

// holds reports whether any part of b is registered.
func (x *regions) holds(b []byte) bool {
	x.mu.RLock()
	defer x.mu.RUnlock()
	i := x.after(cma.Addr(b))
	return i < len(x.byAddr) && x.byAddr[i].overlaps(Request{Local: b})
}

func (x *regions) add(b []byte, o RegionOptions) (key Key, err error) {
	if err := checkName(o.Name); err != nil {
		return key, fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	gpu.Probe() // load the CUDA driver if present, or managed memory would be mistaken for host memory
	d, err := region.Find(b, false)
	if err == region.ErrNotMapped {
		return key, fmt.Errorf("%w: it is %w", ErrInvalid, err)
	}
	if err = cmp.Or(err, checkLocation(o.Location, d)); err != nil {
		return key, fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	writable := d != nil || region.Accessible(b, true)
	x.mu.Lock()
	defer x.mu.Unlock()
	r := &registered{RegionInfo{Name: o.Name, Addr: cma.Addr(b), Size: uint64(len(b))}, o.Listed, writable, x.serial, d, time.Now()}
	i := x.after(r.Addr)
	switch {
	case x.closed:
		return key, ErrClosed
	case i < len(x.byAddr) && x.byAddr[i].overlaps(Request{Local: b}):
		return key, fmt.Errorf("%w: it overlaps the region of %d bytes at %#x", ErrInvalid, x.byAddr[i].Size, x.byAddr[i].Addr)
	case x.names[o.Name]:
		return key, fmt.Errorf("%q: %w by another region", o.Name, ErrNameTaken)
	case x.listedBytes+r.listingBytes() > peernet.MaxMessage:
		return key, fmt.Errorf("%w: the list of regions would exceed %d MiB; register fewer and larger ones", ErrInvalid, peernet.MaxMessage>>20)
	}
	access := device.RemoteRead | device.RemoteWrite
	if o.ReadOnly || !writable {
		access = device.RemoteRead
	}
	if r.Key, err = x.table.Register(region.SpanOf(b), access); err != nil {
		return key, fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	if x.byKey == nil {
		x.byKey, x.names = map[Key]*registered{}, map[string]bool{}
	}
	x.byAddr, x.byKey[r.Key] = slices.Insert(x.byAddr, i, r), r
	if o.Name != "" {
		x.names[o.Name] = true
	}
	x.serial++
	x.listedBytes += r.listingBytes()
	return r.Key, nil
}

func checkLocation(location string, d *gpu.Device) error {
	switch kind, _, _ := strings.Cut(location, ":"); {
	case location == "" || location == "*":
	case kind != "cpu" && kind != "cuda":
		return fmt.Errorf("the location is %q; want cpu:N, cuda:N or none", location)
	case d == nil && kind == "cuda":
		return fmt.Errorf("the location is %s, but it is host memory", location)
	case d != nil && location != "cuda" && location != fmt.Sprint("cuda:", d.Ordinal):
		return fmt.Errorf("the location is %s, but the memory is on %v", location, d)
	}
	return nil
}

// lookup returns the region with key k, or an error. The caller holds x.mu.
func (x *regions) lookup(k Key) (*registered, error) {
	r := x.byKey[k]
	switch {
	case x.closed:
		return nil, ErrClosed
	case r == nil:
		return nil, classified{fmt.Errorf("this engine has no region with the key %d", k.ID), ErrKey}
	}
	return r, nil
}

func (x *regions) rekey(k Key) (*registered, error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	old, err := x.lookup(k)
	if err != nil {
		return nil, err
	}
	r := *old // copy it, because other goroutines read the old one without the lock
	if r.Key, err = x.table.Rekey(k); err != nil {
		return nil, err
	}
	r.added = time.Now()
	delete(x.byKey, k)
	x.byAddr[x.after(r.Addr)], x.byKey[r.Key] = &r, &r
	return &r, nil
}

func (x *regions) remove(k Key) (*registered, error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	r, err := x.lookup(k)
	if err != nil {
		return nil, err
	}
	x.table.Revoke(k)
	i := x.after(r.Addr)
	x.byAddr = slices.Delete(x.byAddr, i, i+1)
	delete(x.byKey, k)
	delete(x.names, r.Name)
	x.listedBytes -= r.listingBytes()
	return r, nil
}

func (x *regions) close() {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, r := range x.byAddr {
		x.table.Revoke(r.Key)
	}
	x.byAddr, x.byKey, x.closed = nil, nil, true
}

// checkLocal returns an error unless the local memory of each request lies inside one region. If unregistered is set, any other mapped
// memory is accepted too. first is the first GPU that holds any of the memory, or nil.
func (x *regions) checkLocal(requests []Request, unregistered bool) (first *gpu.Device, _ error) {
	x.mu.RLock()
	defer x.mu.RUnlock()
	last := &registered{}
	for n := range requests {
		b := requests[n].Local
		if len(b) == 0 {
			continue
		}
		if !last.contains(b) {
			if i := x.after(cma.Addr(b)); i < len(x.byAddr) && x.byAddr[i].contains(b) {
				last = x.byAddr[i]
			}
		}
		problem, d := "", last.gpu
		switch inside, stores := last.contains(b), requests[n].Op == Read; {
		case inside && stores && !last.writable:
			problem = "are mapped read-only"
		case !inside && !unregistered:
			problem = "are not inside one registered region; register them first"
		case !inside:
			var err error
			d, err = region.Find(b, stores)
			if err == region.ErrNotMapped {
				problem = "are " + err.Error()
			} else if err != nil {
				return nil, classified{fmt.Errorf("request %d: %w", n, err), ErrRange}
			}
		}
		if first == nil {
			first = d
		}
		if problem != "" {
			return nil, classified{fmt.Errorf("request %d: its %d bytes of local memory at %#x %s", n, len(b), cma.Addr(b), problem), ErrRange}
		}
	}
	return first, nil
}

// listing encodes the listed regions, in the order of their registration.
func (x *regions) listing() []byte {
	x.mu.RLock()
	all := slices.Clone(x.byAddr)
	x.mu.RUnlock()
	slices.SortFunc(all, func(a, b *registered) int { return cmp.Compare(a.serial, b.serial) })
	var b []byte
	for _, r := range all {
		if r.listed {
			b = appendRegion(b, r.RegionInfo)
		}
	}
	return b
}

func (r *registered) listingBytes() int {
	if !r.listed {
		return 0
	}
	return regionBytes + len(r.Name)
}

func (x *regions) bytes() (n uint64) {
	x.mu.RLock()
	defer x.mu.RUnlock()
	for _, r := range x.byAddr {
		n += r.Size
	}
	return n
}
