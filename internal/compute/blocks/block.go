// Package blocks manages buffers in a process's shared memory that other ranks of its host read in place: the rows of
// dispatch and combine. A block is an address range whose pages are committed as they are needed. A Pool reuses a block
// once no peer reads it, and returns pages that have not been used for a while.
package blocks

import (
	"time"

	"github.com/serry-project/serry/internal/base/faultpoint"
)

// Space is the shared memory that blocks are taken from. Offsets count from the start of the process's arena.
type Space interface {
	// Take reserves n bytes of addresses, page aligned. None of their pages need exist.
	Take(n int) (offset int, mem []byte, err error)
	// Give returns a range from Take, and its pages.
	Give(offset int)
	// Commit makes pages exist, so that using them cannot raise SIGBUS. Decommit returns them to the system.
	Commit(offset, n int) error
	Decommit(offset, n int)
	// Capped reports whether addresses are scarce, because the user has limited them.
	Capped() bool
}

// Use separates blocks by purpose, so that each is reused for requests of a similar size.
type Use uint8

// The purposes for which blocks are used.
const (
	Parts    Use = iota // the data of an exchange that does not fit into its staging buffer
	Tokens              // rows that a rank dispatches
	Received            // rows that a rank receives
	Results             // rows that its experts produce
	Returned            // results that are read from other hosts
	Sums                // combined rows that wait for their caller
	Scratch             // intermediate values of a scheduled collective
	Relayed             // rows that a rank passes on between its host and another
)

// Loan identifies the operation in which peers were told to read a block. The block must not be overwritten until the loan has ended.
type Loan struct {
	Epoch uint64 // the epoch in which the operation runs, or 0 if the block is not lent
	Seq   uint64
	Slot  int
	// Provisional marks the dispatch half of a dispatch and combine pair. Every peer has read the block by the time that the combine
	// completes on this rank.
	Provisional bool
}

// chunkBytes is the unit in which pages are committed and returned.
const chunkBytes = 64 << 10

// Block is a range of shared memory. Between Pool.Get and Pool.Put it belongs to one goroutine.
type Block struct {
	Data   []byte // the whole address range; only committed parts may be touched
	Offset int    // the offset of Data in the arena
	Loan   Loan

	space     Space
	use       Use
	committed bitmap        // chunks whose pages exist
	used      bitmap        // chunks asked for since the last trim
	trimmed   time.Duration // the time of the last trim
	poisoned  bool          // see poison
}

// Commit makes n bytes from offset off of the block usable. It costs no system call if they were used recently.
func (b *Block) Commit(off, n int) error {
	if n == 0 {
		return nil
	}
	first, end := off/chunkBytes, (off+n+chunkBytes-1)/chunkBytes
	b.used.set(first, end)
	for at := b.committed.next(first, end, false); at < end; at = b.committed.next(at, end, false) {
		stop := b.committed.next(at, end, true)
		if err := b.space.Commit(b.span(at, stop)); err != nil {
			b.space.Decommit(b.span(at, stop))
			return err
		}
		b.committed.set(at, stop)
	}
	return nil
}

// span converts a range of chunks to a range of the arena.
func (b *Block) span(first, end int) (offset, n int) {
	return b.Offset + first*chunkBytes, min(end*chunkBytes, len(b.Data)) - first*chunkBytes
}

// trim decommits the chunks that were not used since the last trim, and reports whether any committed chunks remain.
func (b *Block) trim(now time.Duration) bool {
	end := 64 * len(b.used)
	for i, used := range b.used {
		b.used[i], b.committed[i] = b.committed[i]&^used, b.committed[i]&used // used now lists the unused chunks
	}
	for at := b.used.next(0, end, true); at < end; {
		stop := b.used.next(at, end, false)
		b.space.Decommit(b.span(at, stop))
		at = b.used.next(stop, end, true)
	}
	clear(b.used)
	b.trimmed = now
	return b.committed.next(0, end, true) < end
}

// poison overwrites an idle block that no peer reads, in the build with fault points.
func (b *Block) poison() {
	if faultpoint.Enabled && !b.poisoned {
		b.poisoned = true
		b.eachCommitted(faultpoint.Poison)
	}
}

// checkPoison panics if the block has been written since poison.
func (b *Block) checkPoison() {
	if faultpoint.Enabled && b.poisoned {
		b.poisoned = false
		b.eachCommitted(func(mem []byte) { faultpoint.CheckPoison(mem, "a block") })
	}
}

// eachCommitted calls f for each range of the block that has pages.
func (b *Block) eachCommitted(f func([]byte)) {
	end := 64 * len(b.committed)
	for at := b.committed.next(0, end, true); at < end; {
		stop := b.committed.next(at, end, false)
		offset, n := b.span(at, stop)
		f(b.Data[offset-b.Offset:][:n])
		at = b.committed.next(stop, end, true)
	}
}
