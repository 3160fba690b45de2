package collectives

import (
	"slices"

	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/slots"
)

// An operation that only copies, in a group of one host, may go in a single copy. Each rank lends its input: it publishes its
// call with no chunk, and an address. It reads its parts of the others' inputs straight into its output, and says that it has got
// all. That stands for its seal: when all have said it, nobody needs anything of anybody, and the operation is decided as ever.
//
// Who does not lend, cannot read, or finds a call that does not fit his, publishes through his slot instead; so does everybody who
// sees that. The first of them has not said that he has got all and never will, so only one of the two ways can end. A read that
// fails is no evidence about anybody.
//
// A caller who gives up has its buffers back at once: End takes the address back, and a reader looks at it again after reading.

// Private is the memory of another process of this host that is not shared; *cma.Process is one.
type Private interface {
	Read(dst []byte, addr uint64) error
	Err() error // why nothing can be read
}

// singleCopyPath is the path of such an operation. Once lending.open is false, it passes everything on to fallback.
type singleCopyPath struct {
	*common
	fallback path
	tuner    autotuner
	borrowed slots.Set // ranks whose lent input the head has read
}

// lending is an operation's state in that.
type lending struct {
	open bool         // the way is still to be chosen, or is this one
	got  bool         // this rank has said it
	mode copyMode     // that was tried
	size *tuningClass // nil: there was no choice
	word Word         // that has the address, while the input is lent
	addr uint64

	kept int // ranks that keepOwn is through with
	from int // the rank whose part is being read, if off > 0
	off  int // bytes that are there of the part that is being made
	room int // bytes that this step may still copy
}

// lentStep is the most that one step copies: between two, the caller can give up, or let another drive.
func (s Shape) lentStep() int { return 16 * s.chunk() }

// piece is what this step copies of a part of n bytes. l.off is 0 after the last.
func (l *lending) piece(n int) (skip, size int) {
	skip, size = l.off, min(n-l.off, l.room)
	l.room -= size
	l.off += size
	if l.off == n {
		l.off = 0
	}
	return skip, size
}

// Copying says that the last step of a single copy has copied as much as one may.
func (o *Op) Copying() bool { return o.lending.word != nil && o.lending.room == 0 }

// The top bits of an address.
const (
	inPrivate = 1 << 63
	inArena   = 1 << 62
)

func (cp *singleCopyPath) enter(o *Op) {
	o.lending = lending{open: true}
	cp.fallback.enter(o)
}

func (cp *singleCopyPath) advance(o *Op, head, agreed bool) (_ Status, ready bool) {
	l, moved := &o.lending, false
	if l.open && l.word == nil {
		l.open = cp.chooseMode(o) && cp.canLend(o)
		if l.open {
			cp.lend(o)
			moved = true
		}
	}
	if !l.open {
		return cp.fallback.advance(o, head, agreed)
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
		return cp.fallback.advance(o, head, agreed)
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
	if o.lending.size != nil { // nobody reads any more
		cp.recordMode(o)
	}
}

// canLend says that the input lies in one piece, can be read, and stays what it is while the output is written.
func (cp *singleCopyPath) canLend(o *Op) bool {
	me := cp.cfg.Rank
	switch {
	case cp.cfg.Arena.NeverLend, o.in.many != nil, (o.Kind == Broadcast || o.Kind == Scatter) && o.Ver.peers[o.Root] == nil:
		return false
	case o.h.length > 0 && slices.ContainsFunc(o.Ver.locals, unreadable) && cp.cfg.Arena.Heap.offset(o.in.one) < 0:
		return false // whom we cannot read can hardly read us
	case o.Kind == AllToAll:
		return o.InParts[me] == o.OutParts[me] && !o.in.overlaps(&o.out)
	case o.h.length == 0 || !o.in.overlaps(&o.out):
		return true
	}
	off, at, n := o.route(me, me)
	return n > 0 && o.in.same(off, &o.out, at, n)
}

func unreadable(p *peer) bool { return p.Private.Err() != nil }

// route says that n bytes go from off in the input of a rank to at in the output of this one. In AllToAll off is right only for
// what this rank gives to itself.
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

// lends is the pub word of a rank that lends its input to the operation.
func (o *Op) lends() uint64 { return stampOf(o.Ver.Epoch, o.Seq) << stampShift }

// takeBack ends the loan. A swap, as the slot may be that of a group which is gone.
func (l *lending) takeBack() {
	if l.word != nil {
		l.word.CompareAndSwap(l.addr, 0)
		l.word.Load() // see reopen
		l.word = nil
	}
}

// borrow reads of those who have come, in any order. all: every member has got all. ok false: that will never be.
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
		p := v.locals[(i+cp.cfg.Rank)%len(v.locals)] // not all at the same one: they would wait for the lock of its page table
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

// keepOwn goes on with the parts of the result that nobody else gives, and says whether they are made.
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

// readLent puts the next piece of what p gives to this rank into the output, and says whether it is that.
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
	o.out.zero(at+skip, n) // it may be whatever p's program has put there since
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
