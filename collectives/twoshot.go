package collectives

import (
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/faultpoint"
)

// A large AllReduce whose members all share memory goes in two shots: each rank reduces its share of a chunk, then copies those of
// the others. So every byte is reduced once, not once by each rank.
//
// Where others read the input as it lies (direct.go) the slot holds only the reduced shares. In place a chunk is overwritten when
// all have reduced it.
//
// A chunk in a slot is laid out like the same chunk of the message. It holds what this rank gives, but for its own share; there the
// reduced share follows. ack counts the steps: 2k+1 says that the share of chunk k is reduced, 2k+2 that those of the others are
// copied. A rank seals after its last reduced share: only then does all that others need lie in its memory.

// inTwoShots says whether an operation goes so, alike on all members. Before its first operation of a version each has said in its
// area whether it shares memory with all others. Who is asked here has completed one of this version (reusable), so it has said it;
// the first operations of a version, which need not wait for that, go like the others.
//
// Where this rank reads something else because a peer has gone on to the next version, nothing is decided in this one any more.
func (sp *stagingPath) inTwoShots(o *Op) bool {
	v := o.Ver
	if o.plan != plan.TwoShot || o.h.bytes == 0 || len(v.remotes) > 0 || len(v.locals) == 0 || o.Seq <= v.From+uint64(sp.cfg.Shape.Depth) {
		return false
	}
	if o.Call.out/sp.cfg.Shape.chunk() >= maxChunks/2 { // ack could not count its steps
		return false
	}
	for _, p := range v.locals {
		if a, _ := sp.bind(p); a == nil || a.allLocalEpoch.Load() != v.Epoch {
			return false
		}
	}
	return true
}

func (sp *stagingPath) enterTwoShots(o *Op) {
	chunk := sp.cfg.Shape.chunk()
	o.twoShot, o.single, o.chunks = true, false, (o.Call.out+chunk-1)/chunk
	o.rounds = 2 * o.chunks
}

// share is where in a chunk of n bytes that lies which the i-th member reduces: a whole number of cache lines.
func (v *Version) share(i, n int) (lo, hi int) {
	w := ((n+v.N-1)/v.N + 63) &^ 63
	return min(n, i*w), min(n, (i+1)*w)
}

// givenIn is the bytes from lo to hi of what another rank gives in a chunk, which begins at the byte at and has its place in the slot.
func (sp *stagingPath) givenIn(o *Op, p *peer, at, place, lo, hi int) []byte {
	s := sp.stagingOf(p.area.Load(), o)
	if b := p.input(s, uint64(at+lo), hi-lo); b != nil {
		return b
	}
	return s.data[place+lo : place+hi]
}

// fillOthers puts chunk k of what this rank gives into its slot, without its own share.
func (sp *stagingPath) fillOthers(o *Op, s *stagingBuffer, k int) {
	at, n := sp.chunkAt(o, k)
	dst := s.data[sp.cfg.Shape.place(k):]
	lo, hi := o.Ver.share(o.Ver.index(sp.cfg.Rank), n)
	sp.copier.copyFromUser(dst[:lo], &o.in, at)
	faultpoint.Hit(faultpoint.PublishMid)
	sp.copier.copyFromUser(dst[hi:n], &o.in, at+hi)
}

// chunkAt is where chunk k of the message begins, and its bytes.
func (sp *stagingPath) chunkAt(o *Op, k int) (at, n int) {
	chunk := sp.cfg.Shape.chunk()
	return k * chunk, min(chunk, o.Call.out-k*chunk)
}

// twoShots takes all steps that need not wait.
func (sp *stagingPath) twoShots(o *Op) (moved bool) {
	own, stamp := sp.stagingOf(sp.own, o), stampOf(o.Ver.Epoch, o.Seq)<<stampShift
	for o.consumed < o.rounds {
		if k := o.consumed / 2; o.consumed%2 == 0 {
			// What lay in the place of the share before must have been copied by all.
			if o.published <= k || !sp.roundReady(o, k) || k >= sp.cfg.Shape.ringSize() && !sp.acked(o, 2*(k-sp.cfg.Shape.ringSize()+1)) {
				break
			}
			sp.reduceShare(o, own, k)
		} else {
			if !sp.acked(o, o.consumed) {
				break
			}
			if o.direct && k == o.chunks-1 {
				o.seal(own)
			}
			sp.copyShares(o, k)
		}
		o.consumed++
		own.ack.Store(stamp | uint64(o.consumed)<<1)
		if !o.direct && o.consumed == o.rounds-1 {
			o.seal(own)
		}
		moved = true
	}
	return moved
}

func (sp *stagingPath) reduceShare(o *Op, own *stagingBuffer, k int) {
	at, n := sp.chunkAt(o, k)
	lo, hi := o.Ver.share(o.Ver.index(sp.cfg.Rank), n)
	if o.undo.bytes != nil {
		o.undo.save(&o.out, at, n, false)
	}
	if lo == hi {
		return
	}
	place := sp.cfg.Shape.place(k)
	for r, p := range o.Ver.peers {
		sp.srcs[r] = nil
		if p != nil && r != sp.cfg.Rank {
			sp.srcs[r] = sp.givenIn(o, p, at, place, lo, hi)
		}
	}
	sp.reduce(o, at+lo, hi-lo, &o.in, at+lo)
	sp.copier.copyFromUser(own.data[place+lo:place+hi], &o.out, at+lo)
}

func (sp *stagingPath) copyShares(o *Op, k int) {
	at, n := sp.chunkAt(o, k)
	place, i := sp.cfg.Shape.place(k), 0
	for r, p := range o.Ver.peers {
		if p == nil {
			continue
		}
		if lo, hi := o.Ver.share(i, n); r != sp.cfg.Rank {
			sp.copier.copyToUser(&o.out, at+lo, sp.stagingOf(p.area.Load(), o).data[place+lo:place+hi])
		}
		i++
		if i == o.Ver.N/2 {
			faultpoint.Hit(faultpoint.PullMid)
		}
	}
}
