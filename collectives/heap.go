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

	// Pages below kept stay once they exist, because copies come and go with every operation. Those above it are committed
	// by Alloc and returned by Free.
	kept  int
	pages Pages
}

// NewHeap takes over arena[from:]. reserve makes n bytes of the arena exist, from off on.
func NewHeap(arena []byte, from int, reserve func(off, n int) error) *Heap {
	from = min(wholePages(from), len(arena))
	return &Heap{arena: arena, from: from, exists: from, reserve: reserve, kept: len(arena)}
}

// Keep has Free return all pages but those of the Heap's first n bytes. It must be called before Alloc.
func (h *Heap) Keep(n int, pages Pages) {
	h.kept, h.pages = min(h.from+wholePages(n), len(h.arena)), pages
}

func wholePages(n int) int { return (n + pageBytes - 1) &^ (pageBytes - 1) }

// Alloc gives n bytes that hold anything, page aligned, until Free. Without room the error is an *ErrNoRoom.
func (h *Heap) Alloc(n int) ([]byte, error) { return h.alloc(n, len(h.arena)) }

// alloc is Alloc below an offset of the arena.
func (h *Heap) alloc(n, limit int) ([]byte, error) {
	size := max(wholePages(n), pageBytes)
	h.mu.Lock()
	off, at := room(h.spans, h.from, size)
	if n < 0 || size < n || size > limit-off {
		h.mu.Unlock()
		return nil, NoRoom("no room for %d bytes of user buffers: %d of %d are left", n, limit-off, limit-h.from)
	}
	h.spans = slices.Insert(h.spans, at, span{off: off, end: off + size})
	h.mu.Unlock()
	b := h.arena[off : off+n : off+size]
	err := h.grow(min(off+size, h.kept))
	if from := max(off, h.kept); err == nil && from < off+size {
		err = h.pages.Commit(from, off+size-from)
	}
	if err != nil {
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
	at := func(sp span) bool { return sp.off == off }
	if i := slices.IndexFunc(h.spans, at); i >= 0 && h.spans[i].end > h.kept {
		from, end := max(off, h.kept), h.spans[i].end
		h.mu.Unlock() // returning pages takes its time
		h.pages.Decommit(from, end-from)
		h.mu.Lock()
	}
	h.spans = slices.DeleteFunc(h.spans, at)
}

// offset is where in the arena b begins; -1 if it does not lie there, or there is no Heap.
func (h *Heap) offset(b []byte) int {
	if h == nil {
		return -1
	}
	return offsetIn(h.arena, b)
}
