// Package regcache keeps a process's shared-memory arena registered for RDMA from one operation to the next. That needs no hook in an
// allocator, because every page of the arena is committed and returned through serry. Only committed pages are ever registered.
package regcache

import (
	"slices"
	"sort"
	"sync"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
)

// window is the alignment to which a registration is extended beyond the requested bytes, within committed memory.
const window = 64 << 20

// Pinner makes regions usable as the destination of reads, as *rails.Set does.
type Pinner interface {
	Pin(k device.Key, writable bool) error
	Unlist(k device.Key)
}

// Readers identifies who may read a region: the members of one group in one epoch. Each gets its own keys, so that fencing one group
// disturbs no other. The zero value allows no remote access, and is for the destinations of this process's reads.
type Readers struct {
	Remote       bool
	Group, Epoch uint64
}

// Range is the half-open byte range [From, To).
type Range struct{ From, To int }

func (r Range) overlaps(o Range) bool { return r.From < o.To && o.From < r.To }
func (r Range) contains(o Range) bool { return r.From <= o.From && o.To <= r.To }

// Region is a registered range of the arena. Its key is valid while it is held, unless a holder fences it.
type Region struct {
	Key   device.Key
	Bytes []byte

	at      Range
	readers Readers
	holders int
	dropped bool // it was removed from Cache.regions, and its last holder revokes it
}

// Cache tracks the committed ranges of an arena, and their registrations. It is safe for concurrent use. A nil Cache holds nothing.
type Cache struct {
	arena    []byte
	registry device.Registry
	pinner   Pinner

	mu        sync.Mutex
	committed []Range // sorted, and neither overlapping nor adjacent
	regions   []*Region
}

// New returns a cache for an arena of which nothing is committed.
func New(arena []byte, registry device.Registry, pinner Pinner) *Cache {
	return &Cache{arena: arena, registry: registry, pinner: pinner}
}

// after returns the index of the first committed range that ends after off.
func (c *Cache) after(off int) int {
	return sort.Search(len(c.committed), func(i int) bool { return c.committed[i].To > off })
}

// Commit records that the pages of n bytes at offset off have been committed.
func (c *Cache) Commit(off, n int) {
	if c == nil || n == 0 {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	r, first := Range{off, off + n}, c.after(off-1)
	end := first
	for ; end < len(c.committed) && c.committed[end].From <= r.To; end++ {
		r = Range{min(r.From, c.committed[end].From), max(r.To, c.committed[end].To)}
	}
	c.committed = slices.Replace(c.committed, first, end, r)
}

// Decommit must be called before pages are returned to the system. It drops the regions that overlap them, because an adapter would keep
// using the old pages.
func (c *Cache) Decommit(off, n int) {
	if c == nil || n == 0 {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	gone := Range{off, off + n}
	var left []Range
	for _, r := range c.committed {
		if r.From < gone.From {
			left = append(left, Range{r.From, min(r.To, gone.From)})
		}
		if r.To > gone.To {
			left = append(left, Range{max(r.From, gone.To), r.To})
		}
	}
	c.committed = left
	c.drop(func(r *Region) bool { return r.at.overlaps(gone) })
}

// locate returns the range of b in the arena. ok is false if b is not inside the arena.
func (c *Cache) locate(b []byte) (_ Range, ok bool) {
	if c == nil || len(b) == 0 {
		return Range{}, false
	}
	off, size := cma.Addr(b)-cma.Addr(c.arena), uint64(len(c.arena))
	return Range{int(off), int(off) + len(b)}, off < size && uint64(len(b)) <= size-off
}

// Committed appends the committed ranges of b, as offsets in b. It reports false unless b lies in the arena and has gaps.
func (c *Cache) Committed(runs []Range, b []byte) (_ []Range, sparse bool) {
	at, ok := c.locate(b)
	if !ok {
		return runs, false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, r := range c.committed[c.after(at.From):] {
		if r.contains(at) {
			return runs, false
		}
		if !r.overlaps(at) {
			break
		}
		runs = append(runs, Range{max(r.From, at.From) - at.From, min(r.To, at.To) - at.From})
	}
	return runs, true
}

// Hold returns a registered region that contains b, and keeps it valid until Release. It returns nil if b is not committed memory of the
// arena, or cannot be registered.
func (c *Cache) Hold(b []byte, readers Readers) *Region {
	at, ok := c.locate(b)
	if !ok {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, r := range c.regions {
		if r.readers == readers && r.at.contains(at) {
			r.holders++
			return r
		}
	}
	i := c.after(at.From)
	if i == len(c.committed) || !c.committed[i].contains(at) {
		return nil
	}
	at = Range{max(c.committed[i].From, at.From&^(window-1)), min(c.committed[i].To, (at.To+window-1)&^(window-1))}
	for _, r := range c.regions { // absorb overlapping regions, so that two ranges cannot keep evicting each other
		if r.readers == readers && r.at.overlaps(at) {
			at = Range{min(at.From, r.at.From), max(at.To, r.at.To)}
		}
	}
	c.drop(func(r *Region) bool {
		return r.readers.Remote == readers.Remote && r.readers.Group == readers.Group && (r.readers != readers || r.at.overlaps(at))
	})
	r := &Region{Bytes: c.arena[at.From:at.To], at: at, readers: readers, holders: 1}
	var access device.Access
	if readers.Remote {
		access = device.RemoteRead
	}
	var err error
	if r.Key, err = c.registry.Register(device.Span{Bytes: r.Bytes}, access); err != nil {
		return nil
	}
	if !readers.Remote {
		_ = c.pinner.Pin(r.Key, true) // if that fails, reads are staged
	}
	c.regions = append(c.regions, r)
	return r
}

// Release ends a Hold. fence means that a peer may still be reading, and revokes the key at once, even if it has other holders.
func (c *Cache) Release(r *Region, fence bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if fence {
		c.drop(func(x *Region) bool { return x == r })
	}
	r.holders--
	if fence || r.dropped && r.holders == 0 {
		c.registry.Revoke(r.Key)
	}
}

// DropGroup revokes the keys of a group, each as soon as its last holder has released it.
func (c *Cache) DropGroup(group uint64) {
	if c != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.drop(func(r *Region) bool { return r.readers.Remote && r.readers.Group == group })
	}
}

// DropAll is DropGroup for all regions.
func (c *Cache) DropAll() {
	if c != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.drop(func(*Region) bool { return true })
	}
}

func (c *Cache) drop(chosen func(*Region) bool) {
	c.regions = slices.DeleteFunc(c.regions, func(r *Region) bool {
		r.dropped = chosen(r)
		if r.dropped && r.holders == 0 {
			c.registry.Revoke(r.Key)
		} else if r.dropped {
			c.pinner.Unlist(r.Key)
		}
		return r.dropped
	})
}
