package collectives

import "github.com/serry-project/serry/internal/base/faultpoint"

// A large input that lies in this rank's Heap is not copied into the slot: the slot says where it is, all its chunks are published
// at once, and the others read it there. Each rank chooses for its own input.
//
// It seals when all have read. A caller who gives up has its buffers back at once, and a seal cannot be taken back; without
// it nothing is decided, whatever the readers have found.

// putOrigin chooses, and says in the slot where the input lies.
func (sp *stagingPath) putOrigin(o *Op, s *stagingBuffer) {
	off := -1
	// Where else the output would overwrite what others still read, the input is a copy by now.
	early := o.Kind == AllReduce && !o.twoShot
	if o.in.many == nil && (o.twoShot || o.chunks > 1) && !(early && o.in.overlaps(&o.out)) {
		off = sp.cfg.Arena.Heap.offset(o.in.one)
	}
	o.direct = off >= 0
	s.origin.Store(uint64(off + 1))
}

// input is n bytes of a peer's input from at on, where they lie; nil if they come through its slot. Only for an input that does
// not go as one. Its owner may have gone on, and say anything: we look at its stamp again at the end.
func (p *peer) input(s *stagingBuffer, at uint64, n int) []byte {
	off, size := s.origin.Load()-1, uint64(len(p.Arena))
	if off > size || at > size-off || uint64(n) > size-off-at {
		return nil
	}
	return p.Arena[off+at:][:n]
}

// sealRead seals an input that the others have read where it lies, and says whether it did.
func (sp *stagingPath) sealRead(o *Op) bool {
	if !o.direct || o.twoShot || o.sealed || !sp.acked(o, o.chunks) {
		return false
	}
	o.seal(sp.stagingOf(sp.own, o))
	return true
}

// seal says, later than with the last chunk, that all that others still need of this rank lies in its slot.
func (o *Op) seal(own *stagingBuffer) {
	faultpoint.Hit(faultpoint.SealBefore)
	own.pub.Store(stampOf(o.Ver.Epoch, o.Seq)<<stampShift | uint64(o.chunks)<<1 | sealedBit)
	faultpoint.Hit(faultpoint.SealAfter)
	o.sealed = true
}
