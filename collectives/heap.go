package collectives

import (
	"slices"
	"sync"
)

// Heap allocates from the end of a process's arena, where local peers can read an input directly. It holds the program's buffers, and the
// copies of inputs that a restart may need. It is separate from the groups' areas, so that running operations never prevent the creation of
// a group. It is safe for concurrent use.
type Heap struct {
	arena []byte
	from  int

	mu    sync.Mutex
	spans []span // allocated ranges, ascending

	growing sync.Mutex // serializes commits; it is not mu, because committing is slow and the event loop may call Free meanwhile
	reserve func(off, n int) error
	exists  int // the arena is committed up to this offset

	// Pages below kept stay committed, because every operation may allocate and free a copy. Pages above it are committed by Alloc and
	// returned by Free.
	kept  int
	pages Pages
}

// NewHeap returns a Heap that manages arena[from:]. reserve must commit n bytes of the arena at offset off.
func NewHeap(arena []byte, from int, reserve func(off, n int) error) *Heap {
	from = min(wholePages(from), len(arena))
	return &Heap{arena: arena, from: from, exists: from, reserve: reserve, kept: len(arena)}
}

// Keep makes Free return pages to the system, except those in the Heap's first n bytes. It must be called before Alloc.
func (h *Heap) Keep(n int, pages Pages) {
	h.kept, h.pages = min(h.from+wholePages(n), len(h.arena)), pages
}

func wholePages(n int) int { return (n + pageBytes - 1) &^ (pageBytes - 1) }

// Alloc returns n page-aligned bytes with undefined contents, which are valid until Free. If there is no room, the error is an *ErrNoRoom.
func (h *Heap) Alloc(n int) ([]byte, error) { return h.alloc(n, len(h.arena)) }

// alloc is like Alloc, but uses only the part of the arena below a given offset.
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

// Free releases a slice that Alloc has returned. It ignores any other slice.
func (h *Heap) Free(b []byte) {
	off := h.offset(b[:cap(b)])
	h.mu.Lock()
	defer h.mu.Unlock()
	at := func(sp span) bool { return sp.off == off }
	if i := slices.IndexFunc(h.spans, at); i >= 0 && h.spans[i].end > h.kept {
		from, end := max(off, h.kept), h.spans[i].end
		h.mu.Unlock() // do not hold the lock while pages are returned to the system, which is slow
		h.pages.Decommit(from, end-from)
		h.mu.Lock()
	}
	h.spans = slices.DeleteFunc(h.spans, at)
}

// offset returns the offset of b in the arena, or -1 if b lies outside of it or h is nil.
func (h *Heap) offset(b []byte) int {
	if h == nil {
		return -1
	}
	return offsetIn(h.arena, b)
}
