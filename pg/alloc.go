package pg

import "sync"

// allocated has the World of each piece that Alloc has given, by its first byte: an arena is unmapped when nothing refers to
// its World any more, and a slice of it does not.
var allocated sync.Map

// Alloc gives n bytes of zeroes in memory that the processes of this host share. They read a large input of an operation
// where it lies there, unless it must be copied anyway: AllReduce in place under Continue, AllToAll in place, PremulSum.
//
// If Config.ArenaBytes is set there is room for so much, less such copies of the operations under way; beyond it the error
// is a *collectives.ErrNoRoom. The memory is there until Free, also after the end of the World.
func (w *World) Alloc(n int) ([]byte, error) {
	b, err := w.arena.Heap.Alloc(n)
	if err == nil {
		clear(b)
		allocated.Store(&b[:1][0], w)
	}
	return b, err
}

// Free takes back what Alloc has given.
func (w *World) Free(b []byte) {
	if cap(b) > 0 && allocated.CompareAndDelete(&b[:1][0], w) {
		w.arena.Heap.Free(b)
	}
}
