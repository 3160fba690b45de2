package collectives

import (
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/compute/vec"
)

// allSingle reports whether every rank's contribution is available in one piece. If so, the whole result is computed after the decision.
// Otherwise the contributions are consumed in rounds of one chunk per member, and that starts before the decision.
func (sp *stagingPath) allSingle(o *Op) bool {
	if len(o.Ver.locals) == 0 || o.Kind == Exchange || o.Kind == Barrier {
		return true
	}
	switch o.Kind {
	case ReduceScatter, Reduce, Gather, Scatter:
		return o.rounds == 1
	case AllReduce, Broadcast:
		return !o.twoShot && int(o.h.bytes) <= sp.cfg.Shape.eager()
	case AllToAll:
		if o.rounds == 0 {
			sp.countRounds(o)
		}
		return o.rounds <= 1
	}
	return slices.Max(o.OutParts) <= sp.cfg.Shape.eager() // the only remaining kind is AllGather
}

// inPlace reports whether the contribution of rank r was read straight into the output.
func (o *Op) inPlace(r int) bool {
	return len(o.Ver.remotes) > 0 && o.parts[r] != nil && o.parts[r].inPlace
}

// whole returns the complete contribution of rank r, or for an Exchange r's part for this rank. It returns nil in three cases: r is
// inactive, r is this rank and has not copied its input, or the contribution was read straight into the output.
func (sp *stagingPath) whole(o *Op, r int) ([]byte, error) {
	p := o.Ver.peers[r]
	if p == nil {
		return nil, nil
	}
	var s *stagingBuffer
	switch {
	case r == sp.cfg.Rank:
		if !o.single {
			return nil, nil
		}
		s = sp.stagingOf(sp.own, o)
	case p.Arena == nil:
		q := o.parts[r]
		if q.data == nil && !q.inPlace {
			_, n, _ := sp.destination(o, r, q.length)
			return nil, sp.wrongLength(o, r, q.length, n)
		}
		return q.data, nil
	default:
		s = sp.stagingOf(p.area.Load(), o)
	}
	off, n := uint64(0), le.Uint64(s.call[48:])
	if o.Kind == Exchange {
		off, n = le.Uint64(s.counts[16*sp.cfg.Rank:]), le.Uint64(s.counts[16*sp.cfg.Rank+8:])
		if b := p.input(s, off, int(min(n, maxPart))); b != nil { // the parts did not fit in the staging buffer, and are in a block
			return b, nil
		}
	}
	if n > uint64(len(s.data)) || off > uint64(len(s.data))-n {
		return nil, fmt.Errorf("operation %d: rank %d published a corrupt range, %d+%d of a staging buffer of %d bytes", o.Seq, p.Slot, off, n, len(s.data))
	}
	return s.data[off : off+n : off+n], nil
}

// pull computes the result when all contributions are in one piece. Parts of the output may already be filled, by readAhead or by one-sided
// reads.
func (sp *stagingPath) pull(o *Op) error {
	v := o.Ver
	switch o.Kind {
	case Barrier:
		return nil
	case AllToAll, ReduceScatter, Reduce, Gather, Scatter:
		return sp.takeParts(o, 0)
	case AllReduce:
		for r := range sp.srcs {
			b, err := sp.whole(o, r)
			if err == nil && b != nil && len(b) != o.Call.out {
				err = sp.wrongLength(o, r, len(b), o.Call.out)
			}
			if err != nil {
				return err
			}
			sp.srcs[r] = b
		}
		faultpoint.Hit(faultpoint.PullMid)
		switch {
		case !o.single:
			sp.reduce(o, 0, o.Call.out, &o.in, 0)
		case o.Outs == nil: // the common case: one output slice
			vec.Reduce(o.Out, sp.srcs, o.DType, o.Reduce, v.N)
		default:
			sp.reduce(o, 0, o.Call.out, nil, 0)
		}
		return nil
	case Broadcast:
		if o.Root == sp.cfg.Rank {
			faultpoint.Hit(faultpoint.PullMid)
			sp.copier.copyWithinUser(&o.out, 0, &o.in, 0, o.Call.out)
			return nil
		}
		if o.inPlace(o.Root) {
			return nil
		}
		b, err := sp.whole(o, o.Root)
		if err == nil && len(b) != o.Call.out {
			err = sp.wrongLength(o, o.Root, len(b), o.Call.out)
		}
		if err != nil {
			return err
		}
		faultpoint.Hit(faultpoint.PullMid)
		if o.consumed == 0 {
			sp.copier.copyToUser(&o.out, 0, b)
		}
		return nil
	}
	at := 0
	for r := range sp.size {
		b, err := sp.whole(o, r)
		if err != nil {
			return err
		}
		if r == sp.size/2 {
			faultpoint.Hit(faultpoint.PullMid)
		}
		if o.Kind == Exchange {
			sp.srcs[r] = b
			continue
		}
		n := o.OutParts[r]
		switch {
		case v.peers[r] == nil:
			o.out.zero(at, n)
		case r == sp.cfg.Rank && (!o.single || n >= pageBytes && (o.gathersInPlace(r) || !o.in.overlaps(&o.out))):
			// Copy from the input, and not from the staging buffer, which peers are reading.
			sp.copier.copyWithinUser(&o.out, at, &o.in, 0, n)
		case o.inPlace(r):
		case len(b) != n:
			return sp.wrongLength(o, r, len(b), n)
		case o.Outs == nil:
			sp.copier.deliver(&o.out, o.Out[at:at+n], b)
		default:
			sp.copier.copyToUser(&o.out, at, b)
		}
		at += n
	}
	if o.Kind == Exchange {
		sp.blocks.op = o
		if err := o.Take(sp.srcs); err != nil && sp.stampsValid(o) {
			return fmt.Errorf("operation %d: %w", o.Seq, err)
		}
	}
	return nil
}

// reduce reduces sp.srcs into n bytes of the output at offset at. If own is not nil, this rank's operand is read from own at offset off.
func (sp *stagingPath) reduce(o *Op, at, n int, own *buffer, off int) {
	me, srcs, out := sp.cfg.Rank, sp.srcs, &o.out
	if out.many != nil || own != nil && own.many != nil { // a buffer consists of several slices, so reduce them one after the other
		sp.cuts = append(sp.cuts[:0], srcs...)
		srcs = sp.cuts
	}
	for done := 0; done < n; {
		dst := out.at(at+done, n-done)
		if own != nil {
			srcs[me] = own.at(off+done, len(dst))
			dst = dst[:len(srcs[me])]
		}
		if len(dst) < n {
			for r, b := range sp.srcs {
				if b != nil && (r != me || own == nil) {
					srcs[r] = b[done : done+len(dst)]
				}
			}
		}
		vec.Reduce(dst, srcs, o.DType, o.Reduce, o.Ver.N)
		done += len(dst)
	}
	if own != nil {
		srcs[me] = nil
	}
}

// balance checks the sizes of an AllToAll, at which all ranks must have arrived. It reports whether every pair of ranks agrees on its
// sizes. If a part for this rank has the wrong size, it also returns an error.
func (sp *stagingPath) balance(o *Op) (bool, error) {
	total := uint64(0)
	for r, p := range o.Ver.peers {
		switch {
		case p == nil:
			continue
		case r == sp.cfg.Rank:
			total += o.h.balance
		case p.Arena == nil:
			total += o.parts[r].h.balance
		default:
			total += le.Uint64(sp.stagingOf(p.area.Load(), o).call[56:])
		}
		if n := sp.given(o, r); n != o.OutParts[r] {
			return false, sp.wrongLength(o, r, n, o.OutParts[r])
		}
	}
	return total == 0, nil
}

// given returns the size of rank r's part for this rank.
func (sp *stagingPath) given(o *Op, r int) int {
	switch p := o.Ver.peers[r]; {
	case r == sp.cfg.Rank:
		return o.InParts[r]
	case p.Arena == nil:
		return o.parts[r].length
	default:
		return int(le.Uint64(sp.stagingOf(p.area.Load(), o).counts[16*sp.cfg.Rank+8:]))
	}
}

// consume processes the rounds that are ready, and wakes the peers that wait for room in their rings.
func (sp *stagingPath) consume(o *Op) (moved bool, err error) {
	moved, err = sp.takeAll(o)
	moved = err == nil && sp.sealRead(o) || moved
	if moved {
		sp.waker.wakeWaiters()
	}
	return moved, err
}

// takeAll processes all rounds that are ready. Round k is ready when every member whose contribution has a chunk k has published it.
func (sp *stagingPath) takeAll(o *Op) (moved bool, err error) {
	if o.Kind.parted() || o.Kind == AllToAll {
		return sp.takeRounds(o)
	}
	if o.twoShot {
		return sp.twoShots(o), nil
	}
	v := o.Ver
	if o.rounds == 0 { // the number of rounds is not known before all members have published their lengths
		n := o.chunks
		for _, p := range v.locals {
			h, ok := sp.headerOf(o, p)
			if !ok {
				return false, nil
			}
			if h.digest != o.h.digest { // arrive may still be waiting for a lower rank's seal
				return false, sp.wrongCall(o, p, h)
			}
			if h.length > maxPart || sp.chunksOf(o.Kind, int(h.length)) > maxChunks {
				return false, fmt.Errorf("operation %d: %v: rank %d published an impossible length of %d bytes", o.Seq, o.Kind, p.Slot, h.length)
			}
			n = max(n, sp.chunksOf(o.Kind, int(h.length)))
		}
		for _, p := range v.remotes {
			if o.parts[p.Rank] == nil {
				o.parts[p.Rank] = sp.inbox.lookup(p.Rank, v.Epoch, o.Seq, o.Phase)
				if o.parts[p.Rank] == nil {
					return false, nil
				}
			}
			if h := &o.parts[p.Rank].h; h.digest != o.h.digest {
				return false, sp.wrongCall(o, p, *h)
			}
			b, err := sp.whole(o, p.Rank)
			if err != nil {
				return false, err
			}
			n = max(n, sp.chunksOf(o.Kind, len(b)))
		}
		o.rounds = n
	}
	own := sp.stagingOf(sp.own, o)
	for o.consumed < o.rounds && o.published > min(o.consumed, o.chunks-1) && sp.roundReady(o, o.consumed) {
		if err := sp.round(o, o.consumed); err != nil {
			return moved, err
		}
		o.consumed++
		own.ack.Store(stampOf(v.Epoch, o.Seq)<<stampShift | uint64(o.consumed)<<1)
		moved = true
	}
	return moved, nil
}

// roundReady reports whether every local member that has a chunk k has published it.
func (sp *stagingPath) roundReady(o *Op, k int) bool {
	for _, p := range o.Ver.locals {
		s := sp.stagingOf(p.area.Load(), o)
		w := s.pub.Load()
		if w>>stampShift != stampOf(o.Ver.Epoch, o.Seq) {
			return false
		}
		if w&sealedBit == 0 && int(w>>1&maxChunks) <= k {
			return false
		}
	}
	return true
}

// chunk returns the bytes that rank r contributes in round k, and their offset in its contribution.
func (sp *stagingPath) chunk(o *Op, r, k int) (b []byte, at int) {
	p := o.Ver.peers[r]
	if p == nil {
		return nil, 0
	}
	size, eager := sp.cfg.Shape.chunk(), sp.cfg.Shape.eager()
	cut := func(b []byte) ([]byte, int) { // returns chunk k of a contribution that is available in one piece
		if len(b) <= eager {
			if k == 0 {
				return b, 0
			}
			return nil, 0
		}
		return b[min(len(b), k*size):min(len(b), (k+1)*size)], k * size
	}
	a := sp.own
	if r != sp.cfg.Rank {
		a = p.area.Load()
	} else if o.in.many == nil {
		return cut(o.in.one[:o.h.length])
	}
	if a == nil { // a remote member, which has no area here
		return cut(o.parts[r].data)
	}
	s := sp.stagingOf(a, o)
	// the peer may be overwriting this length, so limit it; the stamp is checked before the result is returned
	n := int(min(le.Uint64(s.call[48:]), maxPart))
	if n <= eager {
		if k == 0 {
			return s.data[:n], 0
		}
		return nil, 0
	}
	if k*size >= n {
		return nil, 0
	}
	n = min(size, n-k*size)
	if b := p.input(s, uint64(k*size), n); b != nil {
		return b, k * size
	}
	return s.data[sp.cfg.Shape.place(k):][:n], k * size
}

// round reduces or copies chunk k of every member into the output.
func (sp *stagingPath) round(o *Op, k int) error {
	v := o.Ver
	if o.Kind == AllReduce {
		at, n := 0, 0
		for r := range sp.srcs {
			b, off := sp.chunk(o, r, k)
			sp.srcs[r] = b
			if v.peers[r] != nil {
				at, n = off, len(b)
			}
		}
		for r, b := range sp.srcs {
			if v.peers[r] != nil && len(b) != n {
				return sp.wrongLength(o, r, len(b), n)
			}
		}
		if k == o.rounds/2 {
			faultpoint.Hit(faultpoint.PullMid)
		}
		if at > o.Call.out || n > o.Call.out-at || n%o.DType.Size() != 0 {
			return sp.wrongLength(o, sp.cfg.Rank, at+n, o.Call.out)
		}
		sp.reduce(o, at, n, nil, 0)
		return nil
	}
	base := 0
	for r := range sp.size {
		if o.Kind == Broadcast {
			if r != o.Root {
				continue
			}
			if r == sp.cfg.Rank {
				if k == 0 {
					sp.copier.copyWithinUser(&o.out, 0, &o.in, 0, o.Call.out)
				}
				continue
			}
			sp.takeFromRoot(o, k)
			continue
		}
		to, want := base, o.OutParts[r]
		base += want
		if v.peers[r] == nil {
			if k == 0 {
				o.out.zero(to, want)
			}
			continue
		}
		b, at := sp.chunk(o, r, k)
		at = min(at, want)
		if r == sp.cfg.Rank {
			sp.copier.copyWithinUser(&o.out, to+at, &o.in, at, min(len(b), want-at))
			continue
		}
		sp.copier.copyToUser(&o.out, to+at, b[:min(len(b), want-at)])
	}
	return nil
}
