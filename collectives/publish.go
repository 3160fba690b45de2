package collectives

import (
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/faultpoint"
	"github.com/serry-project/serry/internal/wire"
)

// publish puts chunks into the slot, and frames on the links, as far as there is room.
func (c *Comm) publish(o *Op) (moved bool) {
	v, s := o.Ver, c.slot(c.own, o)
	stamp := stampOf(v.Epoch, o.Seq) << stampShift
	if o.published == 0 && c.inTwoShots(o) {
		o.enterTwoShots(c)
	}
	for o.published < o.chunks {
		k := o.published
		if !o.single {
			if k >= c.cfg.Shape.ring() && !o.direct && !c.acked(o, c.readBefore(o, k)) {
				break
			}
			if len(v.locals) == 0 { // nobody reads the slot: it only says that we have arrived
				reopen(s.pub)
				o.h.put(s.call)
				s.pub.Store(stamp | 1<<1 | sealedBit)
				o.published = o.chunks
				break
			}
		}
		if k == 0 {
			faultpoint.Hit(faultpoint.PublishBefore)
			reopen(s.pub) // what it held before is over; a reader that is late must not take the new bytes for it
			o.h.put(s.call)
			if !o.single {
				c.putOrigin(o, s)
			}
			switch {
			case o.Kind == AllToAll:
				o.putColumns(s.counts, c.cfg.Rank)
			case !o.Kind.parted():
				o.putCounts(s.counts)
			}
			s.ack.Store(stamp)
		}
		c.fillChunk(o, s, k)
		o.published++
		w := stamp | uint64(o.published)<<1
		seals := o.published == o.chunks && !o.two && !o.direct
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
	if moved { // once, or each chunk would wake those who must wait for all
		faultpoint.Hit(faultpoint.WakeBefore)
		c.nudge()
	}
	if len(v.remotes) > 0 && (o.published > 0 || !o.single) && c.sendParts(o, s) {
		moved = true
	}
	return moved
}

// putCounts writes where in the slot the part for each rank lies.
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

func (c *Comm) fillChunk(o *Op, s *slotMem, k int) {
	if o.direct {
		faultpoint.Hit(faultpoint.PublishMid)
		return
	}
	if o.two {
		c.fillOthers(o, s, k)
		return
	}
	if o.Kind == Exchange {
		c.fillExchange(o, s)
		return
	}
	if o.Kind.parted() || o.Kind == AllToAll {
		dst := s.data
		if !o.single {
			dst = dst[c.cfg.Shape.place(k):]
		}
		c.fillParts(o, dst, k)
		return
	}
	at, n := 0, int(o.h.length)
	dst := s.data
	if !o.single {
		chunk := c.cfg.Shape.chunk()
		at, dst = k*chunk, dst[c.cfg.Shape.place(k):]
		n = min(chunk, n-at)
	}
	if faultpoint.Enabled {
		o.in.read(dst[:n/2], at)
		faultpoint.Hit(faultpoint.PublishMid)
	}
	c.give(dst[:n], &o.in, at)
}

// readBefore is how far all must be before chunk k takes the place of an earlier one.
func (c *Comm) readBefore(o *Op, k int) int {
	n := k - c.cfg.Shape.ring() + 1
	switch {
	case !o.two:
		return n
	case k == o.chunks-1: // its shares may be smaller, and lie where others have not copied ours from yet
		return 2 * n
	}
	return 2*n - 1 // reduced
}

// acked says that every local member has consumed n rounds.
func (c *Comm) acked(o *Op, n int) bool {
	stamp := stampOf(o.Ver.Epoch, o.Seq)
	for _, p := range o.Ver.locals {
		a, _ := c.bind(p)
		if a == nil {
			return false
		}
		w := c.slot(a, o).ack.Load()
		if w>>stampShift != stamp || int(w>>1&maxChunks) < n {
			return false
		}
	}
	return o.consumed >= n
}

// frameOf is a frame of an operation, until the next call: the driver has one, so that none is allocated.
func (c *Comm) frameOf(o *Op, kind wire.Kind) *device.Frame {
	c.outgoing = device.Frame{Header: wire.Header{
		Kind: kind, Op: uint8(o.Kind), Phase: o.Phase, Version: o.Ver.Epoch, Seq: o.Seq, SetDigest: o.Ver.digest, CallDigest: o.h.digest,
	}}
	return &c.outgoing
}

// frame is scratch for a payload of n bytes.
func (c *Comm) frame(n int) []byte {
	if cap(c.buf) < n {
		c.buf = make([]byte, n)
	}
	return c.buf[:n]
}
