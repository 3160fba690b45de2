package collectives

import (
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/wire"
)

// ReduceScatter, Reduce, Gather and Scatter are the parted operations. Each rank can tell from its own call what every rank sends to every
// other, since the operation fails unless the calls match. A staging buffer therefore needs no table. A rank publishes only what its
// readers need, and each reads only its own part. A rank's part for itself stays in its input.
//
// A large contribution is published in rounds of one chunk. Each chunk has a column for every reader, with the next piece of that reader's
// part. If the input were published in its own order instead, only one rank at a time would have data to reduce. With columns, a
// reduce_scatter takes a third of the time of an all_reduce on 4 ranks.

// parted reports whether k is ReduceScatter, Reduce, Gather or Scatter.
func (k Kind) parted() bool { return k > Exchange }

// reduces reports whether k combines the elements of several ranks.
func (k Kind) reduces() bool { return k == AllReduce || k == Reduce || k == ReduceScatter }

// rooted reports whether k uses Call.Root.
func (k Kind) rooted() bool { return k == Broadcast || k == Reduce || k == Gather || k == Scatter }

// takes reports whether a rank receives a result.
func (c *Call) takes(rank int) bool { return c.Kind != Reduce && c.Kind != Gather || rank == c.Root }

// gives reports whether a rank contributes data.
func (c *Call) gives(rank int) bool { return c.Kind != Scatter || rank == c.Root }

// part returns the bytes that rank from sends to rank to. For AllToAll it is the size that this rank expects.
func (c *Call) part(from, to int) int {
	switch {
	case c.Kind == AllToAll:
		return c.OutParts[from]
	case !c.gives(from) || !c.takes(to):
		return 0
	case c.Kind == Reduce:
		return c.in
	case c.Kind == Gather:
		return c.OutParts[from]
	}
	return c.InParts[to]
}

// checkParts validates the call of a parted operation. Where possible it tests arguments that are equal on all ranks, so that all of them
// reject a bad call.
func (c *Call) checkParts(size, rank int) error {
	bad := func(f string, a ...any) error { return &ErrBadCall{c.Kind, fmt.Sprintf(f, a...)} }
	if c.Kind != ReduceScatter && (c.Root < 0 || c.Root >= size) {
		return bad("root is rank %d, the group has %d ranks", c.Root, size)
	}
	in, out, parts := c.in, c.out, c.InParts
	if c.Kind == Reduce {
		c.all = in
		if rank == c.Root && in != out {
			return bad("input has %d bytes, output %d", in, out)
		}
		return nil
	}
	whole, part, names := in, out, [2]string{"input", "output"}
	if c.Kind == Gather {
		whole, part, names, parts = out, in, [2]string{"output", "input"}, c.OutParts
	}
	n, err := c.sum(parts, size)
	if err != nil {
		return err
	}
	c.all = n
	if (c.Kind == ReduceScatter || rank == c.Root) && n != whole {
		return bad("parts have %d bytes, the %s %d", n, names[0], whole)
	}
	if part != parts[rank] {
		return bad("%s has %d bytes, the part of rank %d is %d", names[1], part, rank, parts[rank])
	}
	return nil
}

// headParts fills in the header fields of a parted operation.
func (c *Call) headParts(h *header) {
	h.dt = uint8(c.DType)
	if c.Kind.reduces() {
		h.red = uint8(c.Reduce)
	}
	if c.Kind != ReduceScatter {
		h.root = uint32(c.Root)
	}
	h.bytes = uint64(c.all)
	switch c.Kind {
	case Reduce:
	case Gather:
		h.parts = hashOf(c.OutParts)
	default:
		h.parts = hashOf(c.InParts)
	}
}

// hashOf hashes a list of part sizes. A run of equal sizes is hashed once.
func hashOf(parts []int) (h uint64) {
	last := -1
	for r, n := range parts {
		if n != last {
			h, last = wire.Hash(h, uint64(n)<<16+uint64(r)), n
		}
	}
	return h
}

// roundsOf returns the number of rounds of an operation in a version, or 0 if a chunk is too small for all columns. For a parted operation
// it is equal on all ranks.
func (sp *stagingPath) roundsOf(o *Op, v *Version) int {
	most, columns := o.all, 1 // most is an upper bound on the bytes that one rank sends to all others
	switch {
	case o.Kind == AllToAll:
		most, columns = o.forHost(v), sp.size
	case most <= sp.cfg.Shape.eager() || o.Kind == Reduce:
	case o.Kind == Gather:
		most = slices.Max(o.OutParts)
	default:
		own := most
		for r, n := range o.InParts {
			if v.Ranks.Has(r) && o.gives(r) {
				own = min(own, n)
			}
		}
		most, columns = most-own, sp.size
	}
	if most <= sp.cfg.Shape.eager() {
		return 1
	}
	es := o.DType.Size()
	room := (sp.cfg.Shape.chunk()/es - (columns - 1)) * es // reserve an element for each further column, because column sizes are rounded up
	if room <= 0 {
		return 0
	}
	return (most + room - 1) / room
}

// width returns the size of the column for a part of n bytes.
func (o *Op) width(n int) int { return o.widthIn(n, o.spread) }

// widthIn is like width, for a contribution that is spread over the given number of chunks.
func (o *Op) widthIn(n, spread int) int {
	if spread == 1 {
		return n
	}
	es := o.DType.Size()
	return (n/es + spread - 1) / spread * es
}

// piece returns the range that round k covers in a part of n bytes.
func (o *Op) piece(n, k int) (lo, hi int) {
	if o.rounds == 1 {
		return 0, n
	}
	w := o.width(n)
	return min(n, k*w), min(n, (k+1)*w)
}

// enterParts prepares a parted operation for its version.
func (sp *stagingPath) enterParts(o *Op) {
	me := sp.cfg.Rank
	o.spread = sp.roundsOf(o, o.Ver)
	o.single = o.spread == 1
	o.rounds, o.chunks, o.column = o.spread, 1, 0
	if len(o.Ver.locals) == 0 {
		o.rounds = 1 // a remote member's part is processed in one piece
	}
	if o.Kind == ReduceScatter || o.Kind == Scatter {
		for _, n := range o.InParts[:me] {
			o.column += o.width(n)
		}
	}
	for _, p := range o.Ver.locals {
		if o.part(me, p.Rank) > 0 {
			o.chunks = o.spread
		}
	}
	sp.copier.bindOwnPart(o, o.rounds > 1)
}

// forRank returns the range of rank me's input that goes to another rank.
func (o *Op) forRank(me, to int) (off, n int) {
	n = o.part(me, to)
	if n > 0 && (o.Kind == ReduceScatter || o.Kind == Scatter) {
		off = o.offs[to]
	}
	return off, n
}

// fillParts copies round k of the parts for local members into dst, in the staging buffer.
func (sp *stagingPath) fillParts(o *Op, dst []byte, k int) {
	me := sp.cfg.Rank
	switch o.Kind {
	case AllToAll:
		sp.fillColumns(o, dst, k)
		return
	case Reduce, Gather:
		sp.fillPart(o, dst, o.Root, k)
		return
	}
	if !o.gives(me) {
		return
	}
	for to, n := range o.InParts {
		if to == sp.size/2 {
			faultpoint.Hit(faultpoint.PublishMid)
		}
		if to != me {
			sp.fillPart(o, dst, to, k)
			dst = dst[o.width(n):]
		}
	}
}

func (sp *stagingPath) fillPart(o *Op, dst []byte, to, k int) {
	if p := o.Ver.peers[to]; p == nil || p.Arena == nil || to == sp.cfg.Rank { // that rank does not read this staging buffer
		return
	}
	off, n := o.forRank(sp.cfg.Rank, to)
	lo, hi := o.piece(n, k)
	sp.copier.copyFromUser(dst[:hi-lo], &o.in, off+lo)
}

// takeRounds processes the rounds that all of this rank's sources have published.
func (sp *stagingPath) takeRounds(o *Op) (moved bool, err error) {
	for o.consumed < o.rounds {
		ready, err := sp.partsReady(o)
		if err != nil || !ready {
			return moved, err
		}
		if err := sp.takeParts(o, o.consumed); err != nil {
			return moved, err
		}
		o.consumed++
		moved = true
		if o.takes(sp.cfg.Rank) || o.consumed == o.rounds { // a rank that gets no result acknowledges only after its last round
			sp.stagingOf(sp.own, o).ack.Store(stampOf(o.Ver.Epoch, o.Seq)<<stampShift | uint64(o.consumed)<<1)
		}
	}
	return moved, nil
}

// partsReady reports whether all of this rank's sources have published the next round.
func (sp *stagingPath) partsReady(o *Op) (bool, error) {
	v, me := o.Ver, sp.cfg.Rank
	for r, p := range v.peers {
		if p == nil || r == me || o.part(r, me) == 0 {
			continue
		}
		if p.Arena == nil {
			if o.parts[r] == nil {
				o.parts[r] = sp.inbox.lookup(r, v.Epoch, o.Seq, o.Phase)
				if o.parts[r] == nil {
					return false, nil
				}
			}
			continue
		}
		a, err := sp.bind(p)
		if a == nil {
			return false, err
		}
		w := sp.stagingOf(a, o).pub.Load()
		if w>>stampShift != stampOf(v.Epoch, o.Seq) || w&sealedBit == 0 && int(w>>1&maxChunks) <= o.consumed {
			return false, nil
		}
	}
	return true, nil
}

// takeParts writes round k of the result.
func (sp *stagingPath) takeParts(o *Op, k int) error {
	if o.Kind == AllToAll {
		return sp.takeColumns(o, k)
	}
	v, me, at := o.Ver, sp.cfg.Rank, 0
	lo, hi := o.piece(o.Call.out, k) // the range of this round within each rank's part
	if !o.takes(me) || o.Kind.reduces() && lo == hi {
		return nil
	}
	for r, p := range v.peers {
		if r == sp.size/2 {
			faultpoint.Hit(faultpoint.PullMid)
		}
		if !o.Kind.reduces() {
			n := o.part(r, me)
			if err := sp.collectPart(o, r, at, n, k); err != nil {
				return err
			}
			at += n
			continue
		}
		sp.srcs[r] = nil
		if p != nil && r != me {
			b, err := sp.from(o, p, o.Call.out, lo, hi, k)
			if err != nil {
				return err
			}
			sp.srcs[r] = b
		}
	}
	if o.undo.bytes != nil {
		o.undo.save(&o.out, lo, hi-lo, false)
	}
	if o.Kind.reduces() {
		sp.reduce(o, lo, hi-lo, &o.own, o.ownAt+lo)
	}
	return nil
}

// collectPart copies round k of rank r's part into the output. The part has n bytes, and starts at offset at.
func (sp *stagingPath) collectPart(o *Op, r, at, n, k int) error {
	lo, hi := o.piece(n, k)
	switch p := o.Ver.peers[r]; {
	case lo == hi, o.inPlace(r):
	case p == nil:
		o.out.zero(at+lo, hi-lo)
	case r == sp.cfg.Rank:
		sp.copier.copyWithinUser(&o.out, at+lo, &o.own, o.ownAt+lo, hi-lo)
	default:
		b, err := sp.from(o, p, n, lo, hi, k)
		if err != nil {
			return err
		}
		sp.copier.copyToUser(&o.out, at+lo, b)
	}
	return nil
}

// from returns what a peer sends to this rank in round k: bytes lo to hi of a part of n bytes.
func (sp *stagingPath) from(o *Op, p *peer, n, lo, hi, k int) ([]byte, error) {
	if p.Arena == nil {
		q := o.parts[p.Rank]
		if !q.has(n) {
			return nil, sp.wrongLength(o, p.Rank, q.length, n)
		}
		return q.data[lo:hi], nil
	}
	s := sp.stagingOf(p.area.Load(), o)
	b, at := s.data, o.column
	if !o.single {
		off, _ := o.forRank(p.Rank, sp.cfg.Rank)
		if b := p.input(s, uint64(off+lo), hi-lo); b != nil {
			return b, nil
		}
		b = b[sp.cfg.Shape.place(k):]
	}
	if p.Rank < sp.cfg.Rank { // the peer's chunk has no column for the peer itself, so this rank's column comes one earlier
		at -= o.width(o.part(p.Rank, p.Rank))
	}
	return b[at : at+hi-lo], nil
}
