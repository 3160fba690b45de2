package region

import (
	"sync"
	"sync/atomic"

	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/device/host"
)

const (
	// commitRun is how many huge pages one request commits. Each request waits for work on other cores, whatever its size.
	commitRun = 4
	// writeAhead is how far beyond its range a writer may commit pages.
	writeAhead = 32 << 20
)

// States of a huge page.
const (
	absent uint32 = iota
	committing
	committed
)

// hugePages commits each huge page of a Memory once. Clearing a new page takes longer than the copy into it, and in a virtual machine
// many times longer. So a thread that needs a page which another is committing does not wait, but commits the next ones.
type hugePages struct {
	bytes   []byte
	state   []atomic.Uint32 // changed under mu
	request func([]byte) bool

	mu      sync.Mutex
	changed sync.Cond
}

func newHugePages(b []byte, request func([]byte) bool) *hugePages {
	h := &hugePages{bytes: b, state: make([]atomic.Uint32, len(b)/host.HugePage), request: request}
	h.changed.L = &h.mu
	return h
}

// Commit gives huge pages to b if it is part of a Memory that wants them. It is called before b is first written or pinned, because
// a fault would commit a small page. It may also commit pages in the ahead bytes that follow b.
func Commit(b []byte, ahead int) {
	if m := Owner(b); m != nil && m.huge != nil {
		offset := int(cma.Addr(b) - cma.Addr(m.Bytes))
		m.huge.commit(offset, offset+len(b), ahead)
	}
}

// commit returns when the pages from the offset start to end are committed.
func (h *hugePages) commit(start, end, ahead int) {
	limit := min((end+ahead+host.HugePage-1)/host.HugePage, len(h.state))
	for page := start / host.HugePage; page < limit && page*host.HugePage < end; page++ {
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
	for end < min(limit, first+commitRun) && h.state[end].CompareAndSwap(absent, committing) {
		end++
	}
	if end == first {
		h.changed.Wait()
		return
	}
	h.mu.Unlock()
	h.request(h.bytes[first*host.HugePage : end*host.HugePage]) // if it fails, faults commit small pages
	h.mu.Lock()
	for i := first; i < end; i++ {
		h.state[i].Store(committed)
	}
	h.changed.Broadcast()
}
