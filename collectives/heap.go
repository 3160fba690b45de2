package collectives

import (
	"slices"
	"sync"
)

// Heap is the end of a process's arena, where peers read an input as it lies (direct.go): memory of the program, and the copies
// that a redo may need. It is apart from the areas, so that whether a group can be made never depends on what is under way.
// It is safe for concurrent use.
type Heap struct {
	arena []byte
	from  int

	mu    sync.Mutex
	spans []span // taken, ascending

	growing sync.Mutex // not mu: pages take their time, and the mesh's loop may have to Free meanwhile
	reserve func(off, n int) error
	exists  int // up to here
}

// NewHeap takes over arena[from:]. reserve makes n bytes of the arena exist, from off on.
func NewHeap(arena []byte, from int, reserve func(off, n int) error) *Heap {
	from = min(wholePages(from), len(arena))
	return &Heap{arena: arena, from: from, exists: from, reserve: reserve}
}

func wholePages(n int) int { return (n + pageBytes - 1) &^ (pageBytes - 1) }

// Alloc gives n bytes that hold anything, page aligned, until Free. Without room the error is an *ErrNoRoom.
func (h *Heap) Alloc(n int) ([]byte, error) {
	size := max(wholePages(n), pageBytes)
	h.mu.Lock()
	off, at := room(h.spans, h.from, size)
	if n < 0 || size < n || size > len(h.arena)-off {
		h.mu.Unlock()
		return nil, NoRoom("no room for %d bytes of the program: %d of %d are left", n, len(h.arena)-off, len(h.arena)-h.from)
	}
	h.spans = slices.Insert(h.spans, at, span{off: off, end: off + size})
	h.mu.Unlock()
	b := h.arena[off : off+n : off+size]
	if err := h.grow(off + size); err != nil {
		h.Free(b)
		return nil, err
	}
	return b, nil
}

func (h *Heap) grow(end int) error {
	h.growing.Lock()
	defer h.growing.Unlock()
	if end > h.exists {
		if err := h.reserve(h.exists, end-h.exists); err != nil {
			return err
		}
		h.exists = end
	}
	return nil
}

// Free takes back what Alloc has given. Anything else it ignores.
func (h *Heap) Free(b []byte) {
	off := h.offset(b[:cap(b)])
	h.mu.Lock()
	defer h.mu.Unlock()
	h.spans = slices.DeleteFunc(h.spans, func(sp span) bool { return sp.off == off })
}

// offset is where in the arena b begins; -1 if it does not lie there, or there is no Heap.
func (h *Heap) offset(b []byte) int {
	if h == nil {
		return -1
	}
	return offsetIn(h.arena, b)
}
