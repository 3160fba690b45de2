package ep

import (
	"errors"
	"fmt"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/ep/route"
)

// stepHalf is what the dispatch and the combine of a step have in common.
type stepHalf struct {
	queuedExchange
	step    *stepState
	inPlace route.Ranks          // the ranks that read rows straight from this rank's memory
	fetch   func(parts [][]byte) // starts the reads of rows on other hosts or GPUs; it runs before Take
	raw     [headerBytes]byte    // a private copy of the header that is being parsed
}

// header returns the header fields that all of this rank's parts in a half have in common.
func (x *stepHalf) header(h half) header {
	s, b := x.step, x.step.b
	return header{half: h, flags: b.flags(), dtype: s.form.dtype, tokens: uint32(s.out.tokens), hidden: uint32(s.form.hidden),
		topK: uint32(b.cfg.TopK), experts: uint32(b.cfg.Experts), config: b.cfgDigest, placement: b.plDigest, version: s.version}
}

// flags returns the flags that are set in every header that this rank sends.
func (b *Buffer) flags() (flags uint8) {
	if b.mem.dispatch != nil {
		flags |= flagReads
	}
	if b.cfg.GPU {
		flags |= flagOnGPU
	}
	if b.cfg.GPU && b.mem.peerReads.wantsPacks() {
		flags |= flagPacks
	}
	if b.topology.relays {
		flags |= flagRelays
	}
	return flags
}

// announceFetch arranges for x.fetch to be called if the current exchange has rows that must be read. It is called from Fill.
func (x *stepHalf) announceFetch(mem *collectives.Blocks) {
	if x.step.b.cfg.GPU {
		mem.WillPull(x.fetch)
	} else if mem != nil {
		mem.OnAttached(x.fetch)
	}
}

// errMemoryKind reports a part whose rows are in host memory although Config.GPU is set, or the other way round.
var errMemoryKind = errors.New("its rows are in the wrong kind of memory")

// lend lets rank r get rows straight from this rank's memory, and writes their location into the part. It returns the number of bytes
// written. For a rank on another host, the caller must then list the rows with Blocks.Send, in the order in which that rank reads them.
func lend(mem *collectives.Blocks, r int, rows *rowMemory, dst []byte) int {
	mem.Lend(rows.block)
	if mem.Arena(r) == nil {
		mem.Attach(rows.data)
		return putOffset(dst, 0)
	}
	return putOffset(dst, rows.block.Offset)
}

// onAnotherHost reports whether rank r is on another host, so that the rows it has lent must be fetched.
func onAnotherHost(mem *collectives.Blocks, r int) bool { return mem != nil && mem.Arena(r) == nil }

// sharedRows returns n bytes of rank r's shared memory, starting skip bytes into the block at offset. It checks the bounds.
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

// trimParts drops the parts beyond the placement's ranks. The group passes a part for every rank up to its capacity, including ranks that
// may join later.
func (x *stepHalf) trimParts(parts [][]byte) [][]byte { return parts[:x.step.b.size] }

// sameHost reports whether the step spans several hosts, and rank r is on this rank's.
func (x *stepHalf) sameHost(r int) bool {
	s := x.step
	return s.hosts != nil && s.hosts.Of(r) == s.hosts.Of(s.b.rank)
}
