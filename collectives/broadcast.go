package collectives

// Ranks start to copy a large Broadcast as soon as its root has arrived, without waiting for the others. A late rank then delays the
// decision, but not the other ranks' copies.

// rootStaging returns the staging buffer of a Broadcast's root. It returns nil unless the root is a local peer that has arrived with the
// same call.
func (sp *stagingPath) rootStaging(o *Op) *stagingBuffer {
	p := o.Ver.peers[o.Root]
	if p == nil || p.Arena == nil || o.Root == sp.cfg.Rank {
		return nil
	}
	if h, ok := sp.headerOf(o, p); !ok || h.digest != o.h.digest {
		return nil
	}
	return sp.stagingOf(p.area.Load(), o)
}

// readAhead copies the chunks that the root has published, before all ranks have arrived. It reports whether there were any.
func (sp *stagingPath) readAhead(o *Op) (moved bool) {
	if o.Call.out < sp.cfg.Shape.small() || o.rounds > 0 {
		return false
	}
	s := sp.rootStaging(o)
	if s == nil {
		return false
	}
	for n := min(int(s.pub.Load()>>1&maxChunks), sp.chunksOf(Broadcast, o.Call.out)); o.consumed < n; o.consumed++ {
		sp.takeFromRoot(o, o.consumed)
		moved = true
	}
	if moved {
		sp.stagingOf(sp.own, o).ack.Store(stampOf(o.Ver.Epoch, o.Seq)<<stampShift | uint64(o.consumed)<<1)
		sp.waker.wakeWaiters()
	}
	return moved
}

// takeFromRoot puts chunk k into the output.
func (sp *stagingPath) takeFromRoot(o *Op, k int) {
	b, at := sp.chunk(o, o.Root, k)
	at = min(at, o.Call.out)
	sp.copier.copyToUser(&o.out, at, b[:min(len(b), o.Call.out-at)])
}
