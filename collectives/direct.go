package collectives

import "github.com/serry-project/serry/internal/base/faultpoint"

// A large input in this rank's Heap is not copied into the staging buffer. The rank publishes the input's offset and all its chunks at
// once, and the peers read it directly. Each rank chooses this for its own input.
//
// The rank seals only after all peers have read the input, because a seal cannot be withdrawn. A caller that cancels gets its buffers back
// at once, and may overwrite them while a peer still reads. That is harmless: without the seal, the operation is never decided.

// putOrigin decides whether peers read the input directly, and if so publishes its offset.
func (sp *stagingPath) putOrigin(o *Op, s *stagingBuffer) {
	off := -1
	// Only a one-shot AllReduce can overwrite input that peers still read. In all other such cases, the input has been copied already.
	early := o.Kind == AllReduce && !o.twoShot
	if o.viaUndo {
		off = sp.cfg.Arena.Heap.offset(o.undo.bytes)
	} else if o.in.many == nil && (o.twoShot || o.chunks > 1) && !(early && o.in.overlaps(&o.out)) {
		off = sp.cfg.Arena.Heap.offset(o.in.one)
	}
	o.direct = off >= 0
	s.origin.Store(uint64(off + 1))
}

// input returns n bytes at offset at of a peer's input, if the peer lets others read its input directly. Otherwise it returns nil. It must
// not be called for a contribution that is published in one piece. The peer may have reused its staging buffer, so the bounds are checked
// here, and the stamp is checked before the result is returned.
func (p *peer) input(s *stagingBuffer, at uint64, n int) []byte {
	off, size := s.origin.Load()-1, uint64(len(p.Arena))
	if off > size || at > size-off || uint64(n) > size-off-at {
		return nil
	}
	return p.Arena[off+at:][:n]
}

// sealRead seals the staging buffer of an input that peers read directly, once all of them have read it. It reports whether it did.
func (sp *stagingPath) sealRead(o *Op) bool {
	if !o.direct || o.twoShot || o.sealed || !sp.acked(o, o.chunks) {
		return false
	}
	o.seal(sp.stagingOf(sp.own, o))
	return true
}

// seal marks the staging buffer as holding all that the peers still need. Most operations instead seal when they publish their last chunk.
func (o *Op) seal(own *stagingBuffer) {
	faultpoint.Hit(faultpoint.SealBefore)
	own.pub.Store(stampOf(o.Ver.Epoch, o.Seq)<<stampShift | uint64(o.chunks)<<1 | sealedBit)
	faultpoint.Hit(faultpoint.SealAfter)
	o.sealed = true
}
