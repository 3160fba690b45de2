package flight

import (
	"math"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/base/slots"
)

// A ring holds the last entries of a group. Each operation takes the next index, which determines its position in the ring and its lap. All
// words are atomic, because a dump reads them while they change. Each entry's state word has a tag that identifies the lap. The reader uses
// that tag, and the ring's head, to check that all words came from one operation.
//
// These are the words of an entry. They are packed because each atomic store can be a locked instruction.
//
//	0  sequence (48 bits), operation (8), dtype (8)
//	1  bytes in (32), bytes out (32); if they do not fit: bytes in
//	2  created
//	3  started
//	4  ended
//	5  bytes out, if they did not fit
//	6  state: epoch (32), peer (10), started, outcome (4), uneven, wide, tag (15)
const (
	wCall = iota
	wBytes
	wCreated
	wStarted
	wEnded
	wWide
	wState
	entryWords = 8 // a cache line on most machines
)

type entry [entryWords]atomic.Uint64

type words [entryWords]uint64

// These describe the fields of an entry's state word.
const (
	peerShift    = 32
	peerMask     = slots.Max - 1
	started      = 1 << 42
	outcomeShift = 43
	outcomeMask  = 15
	uneven       = 1 << 47
	wide         = 1 << 48
	tagShift     = 49
	busy         = 1 << tagShift // the state of a position that a writer has claimed
)

const (
	seqBits  = 48
	seqMask  = 1<<seqBits - 1
	opShift  = 48
	dtShift  = 56
	halfMask = math.MaxUint32
)

// ring is a circular buffer of entries. It has one writer, or any number if shared is set. One of several writers may stall for so long
// that the others wrap around to its position. So a writer claims a position before it writes, and drops its record if the position is
// already claimed.
type ring struct {
	head    atomic.Uint64 // the next index
	entries []entry       // the length is a power of two
	bits    uint8
	shared  bool
}

func newRing(bits uint8, shared bool) *ring {
	return &ring{entries: make([]entry, 1<<bits), bits: bits, shared: shared}
}

func (r *ring) at(i uint64) *entry { return &r.entries[i&(1<<r.bits-1)] }

// tag returns the tag for index i, which identifies its lap around the ring. It differs from the tags of an unused position and of a
// claimed one.
func (r *ring) tag(i uint64) uint64 { return i>>r.bits&(1<<14-1) | 1<<14 }

// claim returns entry i and its state. ok is false if the position has been reused, or another writer has claimed it.
func (r *ring) claim(i uint64) (e *entry, was uint64, ok bool) {
	e = r.at(i)
	was = e[wState].Load()
	if was>>tagShift != r.tag(i) {
		return e, was, false
	}
	return e, was, !r.shared || e[wState].CompareAndSwap(was, busy)
}

// begin takes the next index and writes its entry. out is the outcome if the operation has already ended, and 0 otherwise.
func (r *ring) begin(c *Call, out ops.Outcome, epoch uint64, now time.Duration) uint64 {
	var i uint64
	if r.shared {
		i = r.head.Add(1) - 1
	} else {
		i = r.head.Load()
		storeRelease(&r.head, i+1)
	}
	e := r.at(i)
	if r.shared {
		was := e[wState].Load()
		if was>>tagShift == busy>>tagShift || !e[wState].CompareAndSwap(was, busy) {
			return i
		}
	}
	state := epoch&halfMask | uint64(c.Peer&peerMask)<<peerShift | uint64(out&outcomeMask)<<outcomeShift | r.tag(i)<<tagShift
	if c.Uneven {
		state |= uneven
	}
	storeRelease(&e[wCall], c.Seq&seqMask|uint64(c.Op)<<opShift|uint64(c.DType)<<dtShift)
	if out != 0 {
		storeRelease(&e[wEnded], uint64(now))
	}
	if in, out := uint64(c.In), uint64(c.Out); in|out <= halfMask {
		storeRelease(&e[wBytes], in|out<<32)
	} else {
		state |= wide
		storeRelease(&e[wBytes], in)
		storeRelease(&e[wWide], out)
	}
	storeRelease(&e[wCreated], uint64(now))
	storeRelease(&e[wState], state)
	return i
}

// start records that operation i is waiting for other ranks in the given epoch.
func (r *ring) start(i, epoch uint64, now time.Duration) {
	if e, was, ok := r.claim(i); ok {
		if was&started == 0 {
			storeRelease(&e[wStarted], uint64(now))
		}
		storeRelease(&e[wState], was&^halfMask|epoch&halfMask|started)
	}
}

func (r *ring) end(i uint64, out ops.Outcome, epoch uint64, now time.Duration) {
	if e, was, ok := r.claim(i); ok {
		storeRelease(&e[wEnded], uint64(now))
		storeRelease(&e[wState], was&^(halfMask|outcomeMask<<outcomeShift)|epoch&halfMask|uint64(out&outcomeMask)<<outcomeShift)
	}
}

// record is a copy of an entry.
type record struct {
	at Index
	words
}

// read returns the complete entries, oldest first. It skips entries that are being written at the moment.
func (r *ring) read(kind Index) (all []record) {
	head := r.head.Load()
	size := uint64(len(r.entries))
	first := uint64(0)
	if head > size {
		first = head - size
	}
	all = make([]record, 0, head-first)
	for i := first; i < head; i++ {
		w, ok := r.copy(i)
		if now := r.head.Load(); now > i+size { // this position has been reused meanwhile, and so have the earlier ones
			all = all[:0]
			i = now - size - 1
			continue
		}
		if ok {
			all = append(all, record{kind | Index(i), w})
		}
	}
	return all
}

// copy reads entry i. It loads the state first, because writers store it last. The method read then uses the head to check that the
// position was not reused meanwhile.
func (r *ring) copy(i uint64) (w words, ok bool) {
	e := r.at(i)
	w[wState] = e[wState].Load()
	if w[wState]>>tagShift != r.tag(i) {
		return w, false
	}
	for k := range wState {
		w[k] = e[k].Load()
	}
	return w, true
}

func (w *words) seq() uint64      { return w[wCall] & seqMask }
func (w *words) op() ops.Op       { return ops.Op(w[wCall] >> opShift) }
func (w *words) dt() dtype.DType  { return dtype.DType(w[wCall] >> dtShift) }
func (w *words) epoch() uint64    { return w[wState] & halfMask }
func (w *words) peer() int        { return int(w[wState] >> peerShift & peerMask) }
func (w *words) uneven() bool     { return w[wState]&uneven != 0 }
func (w *words) started() bool    { return w[wState]&started != 0 }
func (w *words) out() ops.Outcome { return ops.Outcome(w[wState] >> outcomeShift & outcomeMask) }

func (w *words) bytes() (in, out int) {
	if w[wState]&wide != 0 {
		return int(w[wBytes]), int(w[wWide])
	}
	return int(w[wBytes] & halfMask), int(w[wBytes] >> 32)
}
