package ep

import (
	"errors"
	"fmt"

	"github.com/serry-project/serry/collectives"
)

// header is that of this rank's parts.
func (s *stepState) header(h half) header {
	b := s.b
	return header{half: h, flags: b.flags(), dtype: s.form.dtype, tokens: uint32(s.out.tokens), hidden: uint32(s.form.hidden),
		topK: uint32(b.cfg.TopK), experts: uint32(b.cfg.Experts), config: b.cfgDigest, placement: b.plDigest, version: s.version}
}

// flags are those of every header that this rank sends.
func (b *Buffer) flags() uint8 {
	switch {
	case b.mem.dispatch == nil:
		return 0
	case b.cfg.GPU:
		return flagReads | flagOnGPU
	}
	return flagReads
}

// noteReader remembers whether a rank can read rows in place. One that has wrapped its Group cannot.
func (b *Buffer) noteReader(r int, h *header) {
	if h.flags&flagReads != 0 {
		b.inPlaceReaders.Add(r)
	} else {
		b.inPlaceReaders.Del(r)
	}
}

// choose decides whether rank r reads its rows in place or gets them in its part, and returns the size of the part.
func (s *stepState) choosePartSize(r int, mem *collectives.Blocks, inline, shared int) int {
	if mem == nil || inline <= shared || !s.b.inPlaceReaders.Has(r) || !mem.Local(r) && mem.Inline(inline) {
		return inline
	}
	s.inPlace.Add(r)
	return shared
}

// fetchWith has an exchange call fetch where rows have to be read. It is called from Fill.
func (b *Buffer) fetchWith(mem *collectives.Blocks, fetch func(parts [][]byte)) {
	if b.cfg.GPU {
		mem.WillPull(fetch)
	} else if mem != nil {
		mem.OnAttached(fetch)
	}
}

// errMemoryKind is a part whose rows are not where the configuration of all ranks says.
var errMemoryKind = errors.New("its rows are in the wrong kind of memory")

// lend lets rank r read rows in place, and writes where they are. It returns the number of bytes written.
func lend(mem *collectives.Blocks, r int, rows *rowMemory, dst []byte) int {
	mem.Lend(rows.block)
	if mem.Arena(r) == nil {
		mem.Attach(rows.data)
		return putOffset(dst, 0)
	}
	return putOffset(dst, rows.block.Offset)
}

// onAnotherHost reports whether the rows that rank r has lent must be fetched.
func onAnotherHost(mem *collectives.Blocks, r int) bool { return mem != nil && mem.Arena(r) == nil }

// starved turns the lack of memory for a half's parts into a failure of the step on all ranks. It reports whether the half
// should be sized and started again.
func (s *stepState) poisonIfOutOfMemory(err error) bool {
	if s.poisoned() || !outOfMemory(err) {
		return false
	}
	s.setLocalErr(err, ReasonMemory, 0, 0)
	return true
}

// sharedRows returns n bytes from byte skip of the block that rank r has at an offset of its shared memory.
func sharedRows(mem *collectives.Blocks, r int, offset, skip, n uint64) ([]byte, error) {
	if mem == nil {
		return nil, errors.New("its rows are in shared memory, which this rank cannot read")
	}
	arena := mem.Arena(r)
	if size := uint64(len(arena)); offset > size || skip > size-offset || n > size-offset-skip {
		return nil, fmt.Errorf("its rows at %d+%d+%d lie outside of its %d bytes of shared memory", offset, skip, n, size)
	}
	return arena[offset+skip:][:n:n], nil
}
