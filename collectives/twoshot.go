package collectives

import (
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/faultpoint"
)

// A large AllReduce whose members all share memory takes two shots. Each rank reduces its share of a chunk, and then copies the shares of
// the others. Every byte is thus reduced once, and not once per rank, which halves the time for 1 MiB on 4 ranks.
//
// If peers read the input directly (direct.go), the staging buffer holds only the reduced shares. In place, a chunk is overwritten once all
// ranks have reduced it. An in-place input that a restart may need is saved in the undo log, and peers read it from there, so it is copied
// only once.
//
// A chunk in the staging buffer has the same layout as in the message. It holds this rank's input, except in the rank's own share, which
// later receives the reduced data. Each rank's ack word counts its steps: 2k+1 means that this rank has reduced its share of chunk k, and
// 2k+2 that it has copied the other shares. A rank seals after its last reduced share, because only then does its memory hold all that the
// peers need.

// inTwoShots reports whether the operation takes two shots. All members get the same answer without exchanging a message.
//
// Two shots require that all members share memory. Each member publishes whether it does so with all others, before its first operation of
// a version. After Depth operations a staging buffer has been reused, which proves that every member has completed an operation in this
// version, and so has published its answer. The operations before that take one shot.
//
// The choice cannot be part of the call's digest, because ranks whose digests differ fail the group. It cannot follow from host names
// either, because two processes of one host may have failed to share memory.
//
// A peer that has moved to the next version shows another epoch. That is harmless, since nothing more is decided in this version.
func (sp *stagingPath) inTwoShots(o *Op) bool {
	v := o.Ver
	if o.plan != plan.TwoShot || o.h.bytes == 0 || len(v.remotes) > 0 || len(v.locals) == 0 || o.Seq <= v.From+uint64(sp.cfg.Shape.Depth) {
		return false
	}
	if o.Call.out/sp.cfg.Shape.chunk() >= maxChunks/2 { // the ack word has too few bits to count two steps for each chunk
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

// share returns the range that the i-th member reduces in a chunk of n bytes. Shares are whole cache lines.
func (v *Version) share(i, n int) (lo, hi int) {
	w := ((n+v.N-1)/v.N + 63) &^ 63
	return min(n, i*w), min(n, (i+1)*w)
}

// givenIn returns the bytes from lo to hi of one chunk of a peer's input. The chunk starts at offset at of the whole input, and at offset
// place of the staging buffer.
func (sp *stagingPath) givenIn(o *Op, p *peer, at, place, lo, hi int) []byte {
	s := sp.stagingOf(p.area.Load(), o)
	if b := p.input(s, uint64(at+lo), hi-lo); b != nil {
		return b
	}
	return s.data[place+lo : place+hi]
}

// fillOthers copies chunk k of the input into the staging buffer, except for this rank's own share.
func (sp *stagingPath) fillOthers(o *Op, s *stagingBuffer, k int) {
	at, n := sp.chunkAt(o, k)
	dst := s.data[sp.cfg.Shape.place(k):]
	lo, hi := o.Ver.share(o.Ver.index(sp.cfg.Rank), n)
	sp.copier.copyFromUser(dst[:lo], &o.in, at)
	faultpoint.Hit(faultpoint.PublishMid)
	sp.copier.copyFromUser(dst[hi:n], &o.in, at+hi)
}

// saveOthers is fillOthers for an input that peers read from the undo log.
func (sp *stagingPath) saveOthers(o *Op, k int) {
	at, n := sp.chunkAt(o, k)
	lo, hi := o.Ver.share(o.Ver.index(sp.cfg.Rank), n)
	o.undo.save(&o.out, at, lo, true)
	o.undo.save(&o.out, at+hi, n-hi, true)
}

// savedAhead returns by how many chunks saveOthers may precede the sums. With few, a chunk is still in the core's cache when its result
// overwrites it. Ranks that share cores need more, so that each has enough to do in its turn.
func (sp *stagingPath) savedAhead(v *Version) int {
	if v.N <= v.peers[sp.cfg.Rank].Cores {
		return 2
	}
	return sp.cfg.Shape.ringSize()
}

// chunkAt returns the offset and length of chunk k of the message.
func (sp *stagingPath) chunkAt(o *Op, k int) (at, n int) {
	chunk := sp.cfg.Shape.chunk()
	return k * chunk, min(chunk, o.Call.out-k*chunk)
}

// twoShots takes all steps that are possible without waiting.
func (sp *stagingPath) twoShots(o *Op) (moved bool) {
	own, stamp := sp.stagingOf(sp.own, o), stampOf(o.Ver.Epoch, o.Seq)<<stampShift
	for o.consumed < o.rounds {
		if k := o.consumed / 2; o.consumed%2 == 0 {
			// All ranks must have copied the share that was previously at this position of the ring.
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
	if o.viaUndo {
		o.undo.save(&o.out, at+lo, hi-lo, false)
	} else if o.undo.bytes != nil {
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
