package collectives

import (
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/base/faultpoint"
)

// In AllToAll only the sender knows how much it gives to whom. So its slot has a table (slotMem.counts): for each rank of this
// host where in a chunk its column begins (where in the input its part does, if that is read directly), and the bytes of its part;
// in its own place, in how many chunks it gives. Otherwise it is like the operations in parts.go: a chunk has a column for each
// reader, and what a rank gives to itself stays in its input.

// forHost is the bytes that this rank gives to others of its host.
func (o *Op) forHost(v *Version) (n int) {
	for _, p := range v.locals {
		n += o.InParts[p.Rank]
	}
	return n
}

func (sp *stagingPath) enterAllToAll(o *Op) {
	o.spread = sp.roundsOf(o, o.Ver)
	o.single, o.chunks = o.spread == 1, o.spread
	at, me := 0, sp.cfg.Rank
	for _, n := range o.OutParts[:me] {
		at += n
	}
	if n := o.InParts[me]; o.in.overlaps(&o.out) && (!o.single || sp.exported(o) || n != o.OutParts[me] || !o.in.same(o.offs[me], &o.out, at, n)) {
		sp.copier.stage(o) // it would be overwritten with what others give
	}
}

// exported reports whether a member of another host reads its part in this rank's input.
func (sp *stagingPath) exported(o *Op) bool {
	return slices.ContainsFunc(o.Ver.remotes, func(p *peer) bool { return !sp.inlinePart(o, o.InParts[p.Rank]) })
}

func (o *Op) putColumns(b []byte, me int) {
	at := 0
	for r, n := range o.InParts {
		off := at
		switch p := o.Ver.peers[r]; {
		case r == me:
			off = o.spread
		case o.direct:
			off = o.offs[r]
		case p != nil && p.Arena != nil:
			at += o.width(n)
		}
		le.PutUint64(b[16*r:], uint64(off))
		le.PutUint64(b[16*r+8:], uint64(n))
	}
}

// fillColumns puts chunk k of what this rank gives into the slot.
func (sp *stagingPath) fillColumns(o *Op, dst []byte, k int) {
	for _, p := range o.Ver.locals { // in rank order
		if p.Rank >= sp.size/2 {
			faultpoint.Hit(faultpoint.PublishMid)
		}
		n := o.InParts[p.Rank]
		w := o.width(n)
		lo, hi := min(n, k*w), min(n, (k+1)*w)
		sp.copier.copyFromUser(dst[:hi-lo], &o.in, o.offs[p.Rank]+lo)
		dst = dst[w:]
	}
}

// columnsOf is what the table of a rank of this host says: where in its slot that lies which it gives to this one in round k, and
// where in the part it belongs. Its writer may be overwriting it: we look again at the end.
func (sp *stagingPath) columnsOf(o *Op, p *peer, n, k int) (b []byte, lo int, err error) {
	s := sp.stagingOf(p.area.Load(), o)
	at, has, spread := le.Uint64(s.counts[16*sp.cfg.Rank:]), le.Uint64(s.counts[16*sp.cfg.Rank+8:]), spreadOf(s, p.Rank)
	if has != uint64(n) {
		return nil, 0, sp.wrongLength(o, p.Rank, int(has), n)
	}
	w := o.widthIn(n, spread)
	lo, hi := min(n, k*w), min(n, (k+1)*w)
	b = s.data
	if spread > 1 {
		if b := p.input(s, at+uint64(lo), hi-lo); b != nil {
			return b, lo, nil
		}
		b = b[sp.cfg.Shape.place(k):]
	}
	if at > uint64(len(b)) || uint64(hi-lo) > uint64(len(b))-at {
		return nil, 0, fmt.Errorf("operation %d: rank %d published a corrupt range, %d+%d of %d bytes", o.Seq, p.Slot, at, hi-lo, len(b))
	}
	return b[at:][:hi-lo], lo, nil
}

func spreadOf(s *stagingBuffer, rank int) int {
	return int(min(max(le.Uint64(s.counts[16*rank:]), 1), maxChunks))
}

// takeColumns makes round k of the result.
func (sp *stagingPath) takeColumns(o *Op, k int) error {
	at := 0
	for r, p := range o.Ver.peers {
		if r == sp.size/2 {
			faultpoint.Hit(faultpoint.PullMid)
		}
		n := o.OutParts[r]
		switch {
		case n == 0: // what it gives nevertheless, balance finds
		case p != nil && r != sp.cfg.Rank && p.Arena != nil:
			b, lo, err := sp.columnsOf(o, p, n, k)
			if err != nil {
				return err
			}
			sp.copier.copyToUser(&o.out, at+lo, b)
		case k > 0:
		case p == nil:
			o.out.zero(at, n)
		case r == sp.cfg.Rank:
			if o.InParts[r] != n {
				return sp.wrongLength(o, r, o.InParts[r], n)
			}
			sp.copier.copyWithinUser(&o.out, at, &o.in, o.offs[r], n)
		default: // of another host: it came whole
			q := o.parts[r]
			if !q.has(n) {
				return sp.wrongLength(o, r, q.length, n)
			}
			sp.copier.copyToUser(&o.out, at, q.data)
		}
		at += n
	}
	return nil
}

// countRounds finds in how many rounds an AllToAll goes, if all of this host have come.
func (sp *stagingPath) countRounds(o *Op) {
	n := o.spread
	for _, p := range o.Ver.locals {
		a, _ := sp.bind(p)
		if a == nil {
			return
		}
		s := sp.stagingOf(a, o)
		if s.pub.Load()>>stampShift != stampOf(o.Ver.Epoch, o.Seq) {
			return
		}
		n = max(n, spreadOf(s, p.Rank))
	}
	o.rounds = n
	if n > 1 {
		sp.copier.stage(o)
	}
}
