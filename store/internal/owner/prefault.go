package owner

import (
	"sync/atomic"

	"github.com/serry-project/serry/internal/base/bug"
)

// The first write to a page takes several times as long as the copy itself. Space is handed out from the start of a segment, so its
// pages are committed in the background, up to prefaultBytes beyond the last piece.
const (
	prefaultBytes = 256 << 20
	prefaultStep  = 4 << 20
)

// prefault is the state of the goroutine that commits a segment's pages, up to the offset wanted.
type prefault struct {
	wanted  atomic.Uint64
	running atomic.Bool
	done    uint64 // the offset reached so far; only the running goroutine uses it
}

// prefault records that the memory is in use up to an offset, and commits the pages after it in the background.
func (s *Segment) prefault(used uint64) {
	p, size := &s.faults, uint64(len(s.memory))
	if p.wanted.Load() >= min(used+prefaultBytes/2, size) {
		return
	}
	p.wanted.Store(min(used+prefaultBytes, size))
	if p.running.Swap(true) {
		return
	}
	go func() {
		defer bug.Caught()
		defer p.running.Store(false)
		for ; p.done < p.wanted.Load(); p.done += prefaultStep {
			wanted := p.wanted.Load()
			end := min(p.done+prefaultStep, size)
			if s.use(func() error { return populate(s.memory[p.done:end], int(max(wanted, end)-end)) }) != nil {
				return
			}
		}
	}()
}
