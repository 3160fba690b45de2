package region

import (
	"sync"
	"sync/atomic"

	"github.com/serry-project/serry/device/cma"
)

const (
	// commitBytes is how much one request to the kernel commits, unless one huge page is larger. Pages are batched because each request
	// waits for work on other cores, whatever its size.
	commitBytes = 8 << 20
	// writeAhead is how far beyond its range a writer may commit pages.
	writeAhead = 32 << 20
)

// States of a huge page.
const (
	absent uint32 = iota
	committing
	committed
)

// hugePages commits each huge page of a Memory once. Zeroing a new page takes longer than the copy into it, and in a virtual machine many
// times longer. A thread that needs a page which another thread is committing therefore commits the following pages instead of waiting.
type hugePages struct {
	bytes   []byte
	size    int             // the size of a huge page
	state   []atomic.Uint32 // changed under mu
	request func([]byte) bool

	mu      sync.Mutex
	changed sync.Cond
}

func newHugePages(b []byte, size int, request func([]byte) bool) *hugePages {
	h := &hugePages{bytes: b, size: size, state: make([]atomic.Uint32, len(b)/size), request: request}
	h.changed.L = &h.mu
	return h
}

// Commit backs b with huge pages if it is part of a Memory that uses them. Call it before b is first written or pinned, because a page
// fault would commit a small page. It may also commit pages up to ahead bytes beyond b.
func Commit(b []byte, ahead int) {
	if m := Owner(b); m != nil && m.huge != nil {
		offset := int(cma.Addr(b) - cma.Addr(m.Bytes))
		m.huge.commit(offset, offset+len(b), ahead)
	}
}

// commit returns once the pages between the offsets start and end are committed.
func (h *hugePages) commit(start, end, ahead int) {
	limit := min((end+ahead+h.size-1)/h.size, len(h.state))
	for page := start / h.size; page < limit && page*h.size < end; page++ {
		for h.state[page].Load() != committed {
			h.advance(page, limit)
		}
	}
}

// advance commits the first run of absent pages from page to limit. If there is none, it waits for another thread's run.
func (h *hugePages) advance(page, limit int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.state[page].Load() == committed {
		return
	}
	first := page
	for first < limit && h.state[first].Load() != absent {
		first++
	}
	end := first
	for end < min(limit, first+max(commitBytes/h.size, 1)) && h.state[end].CompareAndSwap(absent, committing) {
		end++
	}
	if end == first {
		h.changed.Wait()
		return
	}
	h.mu.Unlock()
	h.request(h.bytes[first*h.size : end*h.size]) // if this fails, page faults commit small pages instead
	h.mu.Lock()
	for i := first; i < end; i++ {
		h.state[i].Store(committed)
	}
	h.changed.Broadcast()
}
