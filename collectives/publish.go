package collectives

import (
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/faultpoint"
)

// publish copies chunks into the staging buffer, and sends frames to remote members, as far as there is room.
func (sp *stagingPath) publish(o *Op, head bool) (moved bool) {
	v, s := o.Ver, sp.stagingOf(sp.own, o)
	stamp := stampOf(v.Epoch, o.Seq) << stampShift
	if o.published == 0 && o.Kind == AllReduce && (o.plan == plan.TwoShot || !o.single) {
		sp.beginAllReduce(o)
	}
	for o.published < o.chunks {
		k := o.published
		if !o.single {
			if o.viaUndo && k >= o.consumed/2+sp.savedAhead(v) {
				break
			}
			if k >= sp.cfg.Shape.ringSize() && !o.direct && !sp.acked(o, sp.readBefore(o, k)) {
				break
			}
			if len(v.locals) == 0 { // without local members, the staging buffer only records that this rank has arrived
				invalidate(s.pub)
				o.h.put(s.call)
				s.pub.Store(stamp | 1<<1 | sealedBit)
				o.published = o.chunks
				break
			}
		}
		if k == 0 {
			faultpoint.Hit(faultpoint.PublishBefore)
			invalidate(s.pub) // a late reader must not mistake the new bytes for the previous operation's
			o.h.put(s.call)
			if !o.single {
				sp.putOrigin(o, s)
			}
			switch {
			case o.Kind == AllToAll:
				o.putColumns(s.counts, sp.cfg.Rank)
			case !o.Kind.parted():
				o.putCounts(s.counts)
			}
			s.ack.Store(stamp)
		}
		sp.fillChunk(o, s, k)
		o.published++
		w := stamp | uint64(o.published)<<1
		seals := o.published == o.chunks && !o.twoShot && !o.direct
		if seals {
			faultpoint.Hit(faultpoint.SealBefore)
			w |= sealedBit
		}
		s.pub.Store(w)
		if seals {
			faultpoint.Hit(faultpoint.SealAfter)
		}
		moved = true
	}
	if moved && o.Kind == Exchange && v.hosts != nil {
		faultpoint.Hit(faultpoint.WakeBefore)
		sp.gateway.arrived(o, stageParts)
	} else if moved { // wake the peers once for all chunks, not once for each
		faultpoint.Hit(faultpoint.WakeBefore)
		sp.waker.wakeWaiters()
	}
	if len(v.remotes) > 0 && (o.published > 0 || !o.single) && o.remote.prepare == nil && sp.sendParts(o, s, head) {
		moved = true
	}
	return moved
}

// putCounts writes the offset and length of each rank's part.
func (o *Op) putCounts(b []byte) {
	for r, off := range o.offs {
		n := o.InParts[r]
		if o.Kind == Exchange && o.Ver.peers[r] == nil {
			n = 0
		}
		le.PutUint64(b[16*r:], uint64(off))
		le.PutUint64(b[16*r+8:], uint64(n))
	}
}

func (sp *stagingPath) fillChunk(o *Op, s *stagingBuffer, k int) {
	if o.viaUndo {
		sp.saveOthers(o, k)
	}
	if o.direct {
		faultpoint.Hit(faultpoint.PublishMid)
		return
	}
	if o.twoShot {
		sp.fillOthers(o, s, k)
		return
	}
	if o.h.whole {
		sp.fillWhole(o, s)
		return
	}
	if o.Kind == Exchange {
		sp.fillExchange(o, s)
		return
	}
	if o.Kind.parted() || o.Kind == AllToAll {
		dst := s.data
		if !o.single {
			dst = dst[sp.cfg.Shape.place(k):]
		}
		sp.fillParts(o, dst, k)
		return
	}
	at, n := 0, int(o.h.length)
	dst := s.data
	if !o.single {
		chunk := sp.cfg.Shape.chunk()
		at, dst = k*chunk, dst[sp.cfg.Shape.place(k):]
		n = min(chunk, n-at)
	}
	if faultpoint.Enabled {
		o.in.read(dst[:n/2], at)
		faultpoint.Hit(faultpoint.PublishMid)
	}
	sp.copier.copyFromUser(dst[:n], &o.in, at)
}

// readBefore returns the value that every rank's ack counter must reach before chunk k may overwrite an earlier chunk in the ring.
func (sp *stagingPath) readBefore(o *Op, k int) int {
	n := k - sp.cfg.Shape.ringSize() + 1
	switch {
	case !o.twoShot:
		return n
	case k == o.chunks-1: // the last chunk is shorter, so its shares lie elsewhere and may overlap a reduced share that peers have not copied yet
		return 2 * n
	}
	return 2*n - 1 // it suffices that all ranks have reduced their share of the earlier chunk
}

// acked reports whether this rank and all local members have consumed n rounds.
func (sp *stagingPath) acked(o *Op, n int) bool {
	stamp := stampOf(o.Ver.Epoch, o.Seq)
	for _, p := range o.Ver.locals {
		a, _ := sp.bind(p)
		if a == nil {
			return false
		}
		w := sp.stagingOf(a, o).ack.Load()
		if w>>stampShift != stamp || int(w>>1&maxChunks) < n {
			return false
		}
	}
	return o.consumed >= n
}
