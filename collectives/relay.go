package collectives

// An exchange can pass rows between a remote member and a local one, within the one operation. It therefore has one outcome, and the death
// of the rank in the middle, the relay, is like that of any other rank.
//
//   - Inbound, the relay's fetch callback reads the rows into a block that it lends. It announces the completion hop only afterwards, so its
//     local peers find the rows there in Take, even if the relay has died since. GPU memory does not outlast the decision, so it is read
//     earlier (AfterLocalFetches).
//   - Outbound, the relay holds its frames back until it has computed their rows from its local peers' parts (BeforeSend).

// Members returns the members of the version with this epoch, or nil if that version has been dropped.
func (x *Blocks) Members(epoch uint64) []Member {
	if v := x.c.versionOf(epoch); v != nil {
		return v.members()
	}
	return nil
}

// OwnPart returns the part that Fill has written for an active rank in this attempt. It may be called only
// from fetch, and the memory is valid only until that returns.
func (x *Blocks) OwnPart(rank int) []byte {
	o := x.op
	return o.ownParts(x.c.stagingOf(x.c.own, o))[o.offs[rank]:][:o.InParts[rank]]
}

// AttachFor is like Attach, for one rank. That rank gets b instead of the block that was passed to Attach.
func (x *Blocks) AttachFor(rank int, b []byte) { x.op.remote.streamTo(x.op, rank).attached = b }

// attachedFor returns the block that a rank may read.
func (x *remote) attachedFor(rank int) []byte {
	if rank < len(x.out) && x.out[rank].attached != nil {
		return x.out[rank].attached
	}
	return x.attached
}

// attachesFor reports whether a rank may have to read from the attached block.
func (x *remote) attachesFor(o *Op, rank int) bool {
	return len(x.attachedFor(rank)) > 0 && (!x.listed || x.streamTo(o, rank).listedBytes > 0)
}

// BeforeSend holds back the frames for remote members until prepare has written the rows that they refer to. prepare runs in Step or
// Serve, once all local members have arrived. It gets their parts and this rank's own; those of remote members are nil. It
// may call Pull, and is called again after those reads until it reports that it is done. An error fails the group. BeforeSend may be called
// only from Fill.
func (x *Blocks) BeforeSend(prepare func(parts [][]byte) (done bool, err error)) {
	x.op.remote.prepare = prepare
	x.c.stagingOf(x.c.own, x.op).ack.Store(x.op.key().mark()) // see gateway.relayCanSend
}

// prepareRows advances the callback of BeforeSend.
func (sp *stagingPath) prepareRows(o *Op) (moved bool, err error) {
	x := &o.remote
	sp.preparing.Store(stampOf(o.Ver.Epoch, o.Seq))
	if len(x.reads) > 0 || !sp.localsSealed(o) {
		return false, nil
	}
	if err := sp.localParts(o); err != nil {
		return false, err
	}
	done, err := x.prepare(sp.srcs)
	x.coverFetch()
	if done && err == nil && sp.stampsValid(o) { // a peer that has given up the exchange may have reused the memory that was read
		x.prepare = nil
		sp.preparing.Store(0)
	}
	return x.prepare == nil || len(x.reads) > 0, err
}

// localsSealed reports whether all local members have published their parts of this exchange.
func (sp *stagingPath) localsSealed(o *Op) bool {
	for _, p := range o.Ver.locals {
		h, ok := sp.headerOf(o, p)
		if !ok || h.digest != o.h.digest || sp.stagingOf(p.area.Load(), o).pub.Load()&sealedBit == 0 {
			return false
		}
	}
	return true
}

// localParts sets sp.srcs to the parts of the local members and of this rank, for a callback.
func (sp *stagingPath) localParts(o *Op) (err error) {
	clear(sp.srcs)
	for r, p := range o.Ver.peers {
		if p != nil && (p.Arena != nil || r == sp.cfg.Rank) && err == nil {
			sp.srcs[r], err = sp.whole(o, r)
		}
	}
	sp.blocks.op = o
	return err
}

// AfterLocalFetches registers a second fetch callback in an exchange of GPU memory. It runs when the first reads of all local members are
// complete, and may Pull what they have read. AfterLocalFetches may be called only from fetch.
func (x *Blocks) AfterLocalFetches(fetch func()) { x.op.remote.fetchAgain = fetch }

// fetchAgain tells the local members that this rank's first reads are complete, and runs the callback of AfterLocalFetches when theirs are.
// It reports whether there was nothing left to do.
func (sp *stagingPath) fetchAgain(o *Op) (moved, done bool) {
	x, stamp := &o.remote, stampOf(o.Ver.Epoch, o.Seq)<<stampShift
	fetched := stamp | 1<<1
	if ack := sp.stagingOf(sp.own, o).ack; ack.Load() != fetched {
		ack.Store(fetched)
		sp.waker.wakeWaiters()
	}
	if x.fetchAgain == nil {
		return false, true
	}
	for _, p := range o.Ver.locals {
		if sp.stagingOf(p.area.Load(), o).ack.Load() != fetched {
			sp.awaits[awaitsStream].Store(stamp | uint64(p.Slot))
			return false, false
		}
	}
	sp.awaits[awaitsStream].Store(0)
	sp.blocks.op = o
	x.fetchAgain()
	x.fetchAgain = nil
	x.coverFetch()
	return true, false
}
