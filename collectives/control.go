package collectives

import (
	"errors"
	"fmt"

	"github.com/serry-project/serry/internal/base/wire"
)

// The control table is memory that all processes of a host share. It has an index, and one entry for each group. This is format 3.
//
//	0        index: 2016 words; word i says which group owns entry i
//	16 KiB   entries of 512 bytes
//
// Each word of the index is one of:
//
//	0                                  free
//	hash of a group <<32 | random | 1  claimed for that group by a process that is checking for other claims
//	group id <<1                       owned by the group
//	all ones                           being released
//
// Each entry has this layout:
//
//	0    control word: generation<<48 | epoch<<30 | sequence decided<<16 | closed for epoch (0: open)
//	128  gen (32 bits): the futex word on which waiters sleep
//	256  waiters (32 bits): count of registrations<<1 | waiter flag
//	384  generation: how often the entry was released
//
// An evicted process that was stopped still maps the table, and may resume in the middle of a swap. The entry may belong to another group
// by then. The generation in the control word makes that swap fail, unless the same entry was reused a multiple of 65,536 times meanwhile.
// Entries are chosen at random among 2016.
const (
	wordEntry   = 512
	wordIndex   = 16 << 10
	wordEntries = (WordsBytes - wordIndex) / wordEntry
	// WordsBytes is the size of a host's control table (Config.Words).
	WordsBytes = 1 << 20

	wordClosing = ^uint64(0)
	maxGroup    = 1<<63 - 2 // the highest group ID; the lowest is 1
)

// controlWord is a value of a group's control word. Decisions and view changes both swap it, so they exclude each other.
type controlWord uint64

const (
	generationBits = 16
	epochBits      = 18
	decSeqBits     = 14 // the low bits of the sequence number suffice, because far fewer operations can be outstanding
)

// epochTag returns the epoch field of a control word. It wraps around to 1, because 0 marks a word that no version has used.
func epochTag(epoch uint64) uint64 {
	if epoch < 1<<epochBits {
		return epoch
	}
	return (epoch-1)%(1<<epochBits-1) + 1
}

func decided(generation, epoch, seq uint64) controlWord {
	return controlWord(generation<<48 | epochTag(epoch)<<30 | seq&(1<<decSeqBits-1)<<16)
}

func (d controlWord) generation() uint64 { return uint64(d) >> 48 }
func (d controlWord) epoch() uint64      { return uint64(d) >> 30 & (1<<epochBits - 1) }
func (d controlWord) seq() uint64        { return uint64(d) >> 16 & (1<<decSeqBits - 1) }
func (d controlWord) closed() uint64     { return uint64(d) & 0xffff }

// closedFor returns the value of the control word's closed field that keeps it closed until the view of this epoch is installed. It is
// never 0, which means open.
func closedFor(epoch uint64) uint64 { return epoch%0xffff + 1 }

// behind reports whether a precedes b, modulo 2^bits.
func behind(a, b uint64, bits uint) bool {
	return int64((a-b)<<(64-bits)) < 0
}

// controlTable allocates the entries of the host's control table. It takes no lock, because the holder could be stopped or die.
type controlTable struct {
	m     Memory
	words []byte
}

// n returns the number of entries: wordEntries, or fewer in a simulation.
func (x controlTable) n() int { return min((len(x.words)-wordIndex)/wordEntry, wordIndex/8) }

func (x controlTable) at(i int) Word { return x.m.Word64(x.words, 8*i) }

// claim finds or allocates the entry of a group, and returns its offset and generation.
func (x controlTable) claim(group uint64) (off int, generation uint64, err error) {
	for {
		i, err := x.place(group)
		if err != nil {
			return 0, 0, err
		}
		off = wordIndex + i*wordEntry
		generation = x.m.Word64(x.words, off+384).Load() & (1<<generationBits - 1)
		if x.at(i).Load() == group<<1 { // if not, the group has failed and released the entry, and the generation just read may be another group's
			return off, generation, nil
		}
	}
}

var errControlTableFull = errors.New("the host's control block is full")

// place finds or allocates the index of a group's entry. Several processes may do so at once, and any may die meanwhile. Each first claims
// a free entry, then looks for other claims, and only then assigns the entry to the group. Of two claimants, at least one sees the other's
// claim, and either withdraws its own or removes the other. A random part tells the claims apart.
//
// If the position were simply a hash of the group, an entry could never be freed. The members cannot agree on a position either,
// because a rank that joins on a host without members would have no way to look it up.
func (x controlTable) place(group uint64) (int, error) {
	if group == 0 || group > maxGroup {
		return 0, fmt.Errorf("collectives: group id %#x: want 1 to %#x", group, uint64(maxGroup))
	}
	final, mark := group<<1, wire.Hash(0, group)<<32
	rivals := func(w uint64) bool { return w&1 != 0 && w != wordClosing && w&^(1<<32-1) == mark }
	n := x.n()
	for try := range 10_000 {
		free, rival, claimed := -1, -1, false
		for k, at := 0, int(x.m.Rand()>>1); k < n; k++ {
			i := (at + k) % n
			switch w := x.at(i).Load(); {
			case w == final:
				return i, nil
			case w == 0 && free < 0:
				free = i
			case w&1 != 0 && w != wordClosing:
				if rivals(w) {
					rival = i
				}
				claimed = true
				// assume that the other claimant is dead or stopped, and remove its claim; if it is alive, it starts again
				if try > 100 && (rivals(w) || free < 0) {
					x.at(i).CompareAndSwap(w, 0)
				}
			}
		}
		switch {
		case rival >= 0, free < 0 && claimed && try < 200:
			x.m.Yield()
			continue
		case free < 0:
			return 0, fmt.Errorf("collectives: %d groups are open on this host already: close some: %w", n, errControlTableFull)
		}
		mine := mark | uint64(x.m.Rand()) | 1
		if !x.at(free).CompareAndSwap(0, mine) {
			continue
		}
		if i, ok := x.confirm(free, mine, final, rivals); ok {
			return i, nil
		}
	}
	return 0, fmt.Errorf("collectives: contention on the host's control block: too many processes create group %#x at once", group)
}

// confirm turns the claim on entry at into the group's entry. If the group has an entry already, it returns that one. It fails if a rival
// has claimed a lower entry, or has removed this claim.
func (x controlTable) confirm(at int, mine, final uint64, rivals func(uint64) bool) (int, bool) {
	for i := 0; i < x.n(); i++ {
		w := x.at(i).Load()
		switch {
		case i == at:
		case w == final:
			x.at(at).CompareAndSwap(mine, 0)
			return i, true
		case rivals(w) && i < at:
			x.at(at).CompareAndSwap(mine, 0)
			return 0, false
		case rivals(w) && !x.at(i).CompareAndSwap(w, 0):
			i-- // the word has changed: read it again
		}
	}
	return at, x.at(at).CompareAndSwap(mine, final)
}

// release frees the entry of a group. No process of this host may use it any more.
func (x controlTable) release(off int, group uint64) {
	id := x.at((off - wordIndex) / wordEntry)
	if id.CompareAndSwap(group<<1, wordClosing) {
		w := x.m.Word64(x.words, off+384)
		generation := w.Load() + 1 // only this process can be releasing the entry
		w.Store(generation)
		x.m.Word64(x.words, off).Store(uint64(decided(generation&(1<<generationBits-1), 0, 0)))
		id.Store(0)
	}
}

// sweep releases the entries of groups for which no live process of this host has an area. A process creates its area before it claims the
// entry, so such entries were left by dead processes.
func (x controlTable) sweep(arenas [][]byte) {
	open := map[uint64]bool{}
	for _, a := range arenas {
		for i := range min(dirEntries, len(a)/entryBytes) {
			open[x.m.Word64(a, i*entryBytes).Load()] = true
		}
	}
	for i := range x.n() {
		if w := x.at(i).Load(); w != 0 && w&1 == 0 && !open[w>>1] {
			x.release(wordIndex+i*wordEntry, w>>1)
		}
	}
}
