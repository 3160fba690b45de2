package pg

import (
	"math"
	"sync"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/mesh"
)

// minArena is the least address space for groups, and for World.Alloc, if the user sets no limit.
const minArena = 64 << 20

// arenaSizes divides a process's shared memory. The sizes are of address ranges: pages exist only while they are used.
type arenaSizes struct {
	groups int64 // staging buffers of groups, and the rows of package ep
	heap   int64 // for World.Alloc
	kept   int64 // the part of heap whose pages stay committed after Free, for the copies that operations make
}

var hostLimits = sync.OnceValue(func() (l limits) {
	l.memory, l.addresses, l.segment = host.Limits()
	return l
})

// limits is the result of host.Limits.
type limits struct{ memory, addresses, segment uint64 }

func arenaSizesOf(c *Config) arenaSizes {
	if n := c.ArenaBytes; n > 0 {
		return arenaSizes{groups: n, heap: n, kept: n}
	}
	return hostLimits().uncapped(max(c.Capacity, 1))
}

// uncapped chooses address ranges that are so large that physical memory runs out first. The padded layout of package ep takes more
// addresses than pages, so the groups' range is a multiple of the memory. Every rank maps the arenas of all others on its host, including
// ranks that have just died. All these arenas together are limited to a fraction of the address space.
func (l limits) uncapped(ranks int) arenaSizes {
	const most = 256 << 30
	share := min(l.addresses/8/uint64(ranks), l.segment/2)
	whole := func(n uint64) int64 { return max(int64(min(n, most))&^(1<<20-1), minArena) }
	return arenaSizes{groups: whole(min(4*l.memory, share/4*3)), heap: whole(min(l.memory, share/4)), kept: minArena}
}

// meshPages implements collectives.Pages.
type meshPages struct{ *mesh.Mesh }

func (m meshPages) Commit(off, n int) error { return m.ReserveAt(off, n) }
func (m meshPages) Decommit(off, n int)     { m.ReleaseAt(off, n) }

// anySlotBytes is the Options.SlotBytes of a group whose exchanges have no limit.
const anySlotBytes = min(maxSlotBytes, math.MaxInt&^8191)

// committedSlotBytes returns the size of the staging buffers that a group commits when it is created. A larger dispatch or combine gets
// memory while it lasts, and other operations never use more than 1 MiB of a staging buffer.
func (o Options) committedSlotBytes(ranks int) int {
	switch {
	case !o.Pairs:
		return o.SlotBytes
	case o.SlotBytes == anySlotBytes: // leave room for one header for each rank, so that a rank can still tell the others that it has run out of memory
		return (16<<10 + 128*ranks + 8191) &^ 8191
	}
	return min(o.SlotBytes, 1<<20)
}
