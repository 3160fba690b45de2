package collectives

import (
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/base/faultpoint"
)

// In an AllToAll, only the sender knows the size of each part. Its staging buffer therefore has a table (stagingBuffer.counts), with a size
// and an offset for each local rank. The offset locates that rank's column in a chunk. If peers read the input directly (direct.go), it
// locates the rank's part in the input instead. The sender's own entry holds the number of chunks in place of an offset.
//
// The rest works as in parts.go: a chunk has a column for each reader, and a rank's part for itself stays in its input.

// forHost returns the number of bytes that this rank sends to local members.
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
		sp.copier.stage(o) // copy the input, because the received parts would overwrite it
	}
}

// exported reports whether the part of any remote member is pushed or read straight from this rank's input.
func (sp *stagingPath) exported(o *Op) bool {
	return slices.ContainsFunc(o.Ver.remotes, func(p *peer) bool { return !sp.inlinePart(o, p, o.InParts[p.Rank]) })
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
		case o.h.whole || p != nil && p.Arena != nil:
			at += o.width(n)
		}
		le.PutUint64(b[16*r:], uint64(off))
		le.PutUint64(b[16*r+8:], uint64(n))
	}
}

// fillColumns copies chunk k of this rank's parts into the staging buffer.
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

// columnsOf returns the bytes that a local peer sends to this rank in round k, and their offset in the peer's part. The peer may already be
// overwriting its table for a later operation. So the bounds are checked here, and the stamp is checked before the result is returned.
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

// takeColumns writes round k of the result.
func (sp *stagingPath) takeColumns(o *Op, k int) error {
	at := 0
	for r, p := range o.Ver.peers {
		if r == sp.size/2 {
			faultpoint.Hit(faultpoint.PullMid)
		}
		n := o.OutParts[r]
		switch {
		case n == 0: // this rank expects nothing; if the peer sends something anyway, balance reports the mismatch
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
		default: // a remote member's part arrives in one piece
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

// countRounds sets the number of rounds of an AllToAll, once all local members have arrived.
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
