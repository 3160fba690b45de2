package collectives

import (
	"slices"

	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/slots"
)

// Within one host, an operation that only copies data may use a single copy. Each rank lends its input: it publishes its call and the
// input's address, but no chunk. It reads its parts of the peers' inputs straight into its output with process_vm_readv. It then sets the
// word named got in its staging buffer, which takes the place of the seal. When all have set it, no rank needs anything more, and the
// operation is decided as usual. Reductions never use this path, because they would need scratch memory.
//
// Either all ranks use a single copy, or none. A rank that does not lend, cannot read, or finds a mismatched call publishes through its
// staging buffer instead, and so does every rank that sees this. The first such rank never sets its got word, so only one of the two paths
// can complete. The staging path knows nothing of this one. A failed read never leads to an eviction.
//
// A caller that cancels gets its buffers back at once: End withdraws the address, and a reader checks it again after reading, so the caller
// need not wait for the readers.
//
// Support for process_vm_readv is probed with a real system call. Set SERRY_CMA=off under a seccomp filter that kills the process. Also set
// it if a rank serves its own input pages with userfaultfd, because its readers would block in the kernel while it is stopped.

// Private reads the unshared memory of another process on this host. *cma.Process implements it.
type Private interface {
	Read(dst []byte, addr uint64) error
	Err() error // returns why reads are impossible, or nil
}

// singleCopyPath is the path of an operation that uses a single copy. Once the operation has fallen back to the staging buffers
// (lending.open is false), it delegates to the path fallback. It is owned by the driver.
type singleCopyPath struct {
	*common
	fallback path
	tuner    autotuner
	borrowed slots.Set // the ranks whose input the head operation has finished reading
}

// lending is an operation's state on the single-copy path.
type lending struct {
	open bool         // the operation has not fallen back to the staging buffers
	got  bool         // this rank has read all that it needs, and has set its got word
	mode copyMode     // the options that the autotuner chose for this operation
	size *tuningClass // nil if the autotuner was not asked
	word Word         // the shared word that holds the input's address while it is lent
	addr uint64

	kept int // the number of ranks whose part of the output keepOwn has handled
	from int // the rank whose part is being read, if off > 0
	off  int // bytes of the current part that have been copied
	room int // bytes that this step may still copy
}

// lentStep returns the most bytes that one step copies. Between steps, the caller can cancel, or let another goroutine drive.
func (s Shape) lentStep() int { return 16 * s.chunk() }

// piece returns the range that this step copies of a part of n bytes. l.off is 0 after the last piece.
func (l *lending) piece(n int) (skip, size int) {
	skip, size = l.off, min(n-l.off, l.room)
	l.room -= size
	l.off += size
	if l.off == n {
		l.off = 0
	}
	return skip, size
}

// Copying reports whether a single copy is under way, and its last step stopped only because it had copied the most bytes that one step
// may.
func (o *Op) Copying() bool { return o.lending.word != nil && o.lending.room == 0 }

// The top bits of a lent address say which memory it refers to.
const (
	inPrivate = 1 << 63
	inArena   = 1 << 62
)

func (cp *singleCopyPath) enter(o *Op) {
	o.lending = lending{open: true}
	cp.fallback.enter(o)
}

func (cp *singleCopyPath) advance(o *Op, head, belowCut bool) (_ Status, ready bool) {
	l, moved := &o.lending, false
	if l.open && l.word == nil {
		l.open = cp.chooseMode(o) && cp.canLend(o)
		if l.open {
			cp.lend(o)
			moved = true
		}
	}
	if !l.open {
		return cp.fallback.advance(o, head, belowCut)
	}
	l.room = cp.cfg.Shape.lentStep()
	if !head {
		return blockedOr(moved), false
	}
	before := o.arrived
	all, ok := cp.borrow(o)
	if !ok {
		l.takeBack()
		l.open, o.arrived, o.decided = false, 0, false
		return cp.fallback.advance(o, head, belowCut)
	}
	return blockedOr(moved || o.arrived > before || l.room == 0), all
}

func (cp *singleCopyPath) awaitHop(o *Op, st Status) Status { return cp.fallback.awaitHop(o, st) }

func (cp *singleCopyPath) complete(o *Op, st Status) Status {
	if !o.lending.open {
		return cp.fallback.complete(o, st)
	}
	faultpoint.Hit(faultpoint.PullAfter)
	if !cp.stampsValid(o) {
		return Blocked
	}
	return Done
}

func (cp *singleCopyPath) leave(o *Op, completed bool) {
	cp.fallback.leave(o, completed)
	if !completed {
		o.lending.takeBack()
		return
	}
	o.lending.word = nil
	if o.lending.size != nil { // the autotuner wants the time, and all peers have finished reading by now
		cp.recordMode(o)
	}
}

// canLend reports whether the input is contiguous, readable by the peers, and unchanged by writes to the output.
func (cp *singleCopyPath) canLend(o *Op) bool {
	me := cp.cfg.Rank
	switch {
	case cp.cfg.Arena.NeverLend, o.in.many != nil, (o.Kind == Broadcast || o.Kind == Scatter) && o.Ver.peers[o.Root] == nil:
		return false
	case o.h.length > 0 && slices.ContainsFunc(o.Ver.locals, unreadable) && cp.cfg.Arena.Heap.offset(o.in.one) < 0:
		return false // if this rank cannot read a peer's memory, that peer probably cannot read this rank's either
	case o.Kind == AllToAll:
		return o.InParts[me] == o.OutParts[me] && !o.in.overlaps(&o.out)
	case o.h.length == 0 || !o.in.overlaps(&o.out):
		return true
	}
	off, at, n := o.route(me, me)
	return n > 0 && o.in.same(off, &o.out, at, n)
}

func unreadable(p *peer) bool { return p.Private.Err() != nil }

// route describes the data that this rank receives from rank from: n bytes at offset off of that rank's input go to offset at of this
// rank's output. In an AllToAll, off is valid only if from is this rank, because only the sender knows it.
func (o *Op) route(from, me int) (off, at, n int) {
	if o.Kind == Scatter || o.Kind == AllToAll {
		off = o.offs[me]
	}
	switch {
	case o.Kind == Broadcast || o.Kind == Scatter:
		if from == o.Root {
			n = o.Call.out
		}
	case o.takes(me):
		for _, x := range o.OutParts[:from] {
			at += x
		}
		n = o.OutParts[from]
	}
	return off, at, n
}

func (cp *singleCopyPath) lend(o *Op) {
	l, s := &o.lending, cp.stagingOf(cp.own, o)
	l.word, l.addr = s.lent, inPrivate|cma.Addr(o.in.one)
	if off := cp.cfg.Arena.Heap.offset(o.in.one); off >= 0 {
		l.addr = inArena | uint64(off)
	}
	faultpoint.Hit(faultpoint.PublishBefore)
	invalidate(s.pub)
	s.got.Store(0)
	s.lent.Store(l.addr)
	faultpoint.Hit(faultpoint.PublishMid)
	o.h.put(s.call)
	if o.Kind == AllToAll {
		o.putColumns(s.counts, cp.cfg.Rank)
	}
	s.pub.Store(o.lends())
	faultpoint.Hit(faultpoint.WakeBefore)
	cp.waker.wakeWaiters()
}

// lends returns the value that a rank stores in its staging buffer's pub word when it lends its input.
func (o *Op) lends() uint64 { return stampOf(o.Ver.Epoch, o.Seq) << stampShift }

// takeBack withdraws the address of the lent input. It uses a compare-and-swap, because the group may have been released, and the word may
// belong to another group by now.
func (l *lending) takeBack() {
	if l.word != nil {
		l.word.CompareAndSwap(l.addr, 0)
		l.word.Load() // keeps the caller's later writes from becoming visible before the swap; see invalidate
		l.word = nil
	}
}

// borrow reads this rank's parts from the peers that have arrived, in any order. The result all is true once every peer has set its got
// word. ok is false if the operation must fall back to the staging buffers.
func (cp *singleCopyPath) borrow(o *Op) (all, ok bool) {
	v, l, lends := o.Ver, &o.lending, o.lends()
	if o.arrived == 0 {
		if !cp.keepOwn(o) {
			return false, true
		}
		cp.borrowed, o.arrived = slots.Set{}, 1
	}
	all = true
	for i := range v.locals {
		p := v.locals[(i+cp.cfg.Rank)%len(v.locals)] // each rank starts with another peer, so that they do not contend for one process's page table lock
		a, err := cp.bind(p)
		if a == nil {
			return false, err == nil
		}
		s := cp.stagingOf(a, o)
		switch w := s.pub.Load(); {
		case w>>stampShift != lends>>stampShift:
			all = false
			continue
		case w != lends:
			return false, false
		case !cp.borrowed.Has(p.Rank):
			if l.room == 0 || l.off > 0 && l.from != p.Rank {
				all = false
				continue
			}
			if !cp.readLent(o, p, s) {
				return false, false
			}
			l.from = p.Rank
			if l.off > 0 {
				return false, true
			}
			cp.borrowed.Add(p.Rank)
			o.arrived++
		}
		all = all && s.got.Load() == lends
	}
	if o.arrived == v.N && !o.lending.got {
		o.lending.got = true
		faultpoint.Hit(faultpoint.SealBefore)
		cp.stagingOf(cp.own, o).got.Store(lends)
		faultpoint.Hit(faultpoint.SealAfter)
		cp.waker.wakeWaiters()
	}
	return all, true
}

// keepOwn copies this rank's own part and zeroes those of inactive ranks, within the step's limit. It reports whether it has finished.
func (cp *singleCopyPath) keepOwn(o *Op) bool {
	for l, me := &o.lending, cp.cfg.Rank; l.kept < len(o.Ver.peers); l.kept++ {
		if l.kept != me && o.Ver.peers[l.kept] != nil {
			continue
		}
		off, at, n := o.route(l.kept, me)
		skip, size := l.piece(n)
		if l.kept == me {
			cp.copier.copyWithinUser(&o.out, at+skip, &o.in, off+skip, size)
		} else {
			o.out.zero(at+skip, size)
		}
		if skip+size < n {
			return false
		}
	}
	faultpoint.Hit(faultpoint.PullMid)
	return true
}

// readLent reads the next piece of p's part into the output, and reports whether the data is valid.
func (cp *singleCopyPath) readLent(o *Op, p *peer, s *stagingBuffer) bool {
	me, addr := cp.cfg.Rank, s.lent.Load()
	if addr == 0 || le.Uint64(s.call[8:]) != o.h.digest {
		return false
	}
	off, at, n := o.route(p.Rank, me)
	from := addr &^ (inPrivate | inArena)
	if o.Kind != AllToAll {
		from += uint64(off)
	} else {
		if le.Uint64(s.counts[16*me+8:]) != uint64(n) {
			return false
		}
		for r := range me {
			from += le.Uint64(s.counts[16*r+8:])
		}
	}
	skip, n := o.lending.piece(n)
	if cp.copyLent(o, p, addr&inPrivate != 0, from+uint64(skip), at+skip, n) && host.Recheck(s.lent) == addr && s.pub.Load() == o.lends() {
		return true
	}
	o.out.zero(at+skip, n) // the peer has withdrawn its input, so erase what was read: it may be unrelated data of the peer's program
	return false
}

func (cp *singleCopyPath) copyLent(o *Op, p *peer, private bool, from uint64, at, n int) bool {
	for size := uint64(len(p.Arena)); n > 0; {
		dst := o.out.at(at, n)
		if !private {
			if from > size || uint64(n) > size-from {
				return false
			}
			cp.copier.deliver(&o.out, dst, p.Arena[from:][:len(dst)])
		} else if p.Private.Read(dst, from) != nil {
			return false
		}
		from, at, n = from+uint64(len(dst)), at+len(dst), n-len(dst)
	}
	return true
}
