package pg

import "sync"

// allocated maps the first byte of each live allocation to its World. That keeps the World reachable: its arena is unmapped once it is
// not, and a slice of the arena does not count as a reference.
var allocated sync.Map

// Alloc returns n zeroed bytes of memory that the processes of this host share. They read a large input in this memory without a copy,
// unless the operation needs one anyway: an in-place AllReduce under Continue, an in-place AllToAll, or PremulSum.
//
// If Config.ArenaBytes is set, it limits these allocations plus such copies of running operations. Beyond it, the error is a
// *collectives.ErrNoRoom. The memory is valid until Free, even after the World has ended.
func (w *World) Alloc(n int) ([]byte, error) {
	b, err := w.arena.Heap.Alloc(n)
	if err == nil {
		clear(b)
		allocated.Store(&b[:1][0], w)
	}
	return b, err
}

// Free frees memory from Alloc.
func (w *World) Free(b []byte) {
	if cap(b) > 0 && allocated.CompareAndDelete(&b[:1][0], w) {
		w.arena.Heap.Free(b)
	}
}
