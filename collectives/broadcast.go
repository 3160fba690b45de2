package collectives

// A large Broadcast is read as soon as its root has come: who is late then holds up the decision, but not the others' copies.

// rootSlot is that of the root of a Broadcast, if it is another rank of this host and has come with the same call.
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

// readAhead takes what the root has published, in an operation at which not all have arrived. It says whether there was something.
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
