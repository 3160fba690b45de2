package collectives

import (
	"errors"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/wire"
)

// heldByAll advances the completion hop, and reports whether it is over or not needed. In the hop, each member announces that it holds all
// data that it needs. A rank that returns afterwards knows that every survivor can complete the operation, whichever ranks die.
func (c *Comm) heldByAll(o *Op) bool {
	v := o.Ver
	if o.hopped || !c.hasHop(o) {
		return true
	}
	if o.held == 0 {
		c.hold(o)
	}
	if !c.announceHold(o) {
		return false
	}
	for _, p := range v.locals {
		if a := p.area.Load(); a == nil || c.stagingOf(a, o).hold.Load() != o.key().mark() {
			return false
		}
	}
	for o.heldBy < len(v.remotes) && c.remoteHolds(v, v.remotes[o.heldBy], o.key()) {
		o.heldBy++
	}
	if o.heldBy < len(v.remotes) {
		return false
	}
	if v.hosts != nil && c.gateway.update(v, o.key(), stageHolds) { // the event loop no longer does that after this operation
		c.waker.wakeWaiters()
	}
	return true
}

// hold joins the completion hop on this host. Each member looks at the others after it has stored its own word, so at
// least one finds that it is the last. That one speaks for the host.
func (c *Comm) hold(o *Op) {
	v := o.Ver
	o.held, o.speaks = 1, true
	c.stagingOf(c.own, o).hold.Store(o.key().mark())
	if v.hosts == nil {
		c.waker.wakeWaiters()
		return
	}
	o.speaks = !v.hosts.shares || c.gateway.hostReached(v, o.key(), stageHolds)
	c.gateway.arrived(o, stageHolds)
}

// announceHold sends the hold to the remote members that need it from this rank, and reports whether the links have taken all.
func (c *Comm) announceHold(o *Op) bool {
	v := o.Ver
	var holders rankSet
	for ; o.held <= len(v.remotes); o.held++ {
		p := v.remotes[o.held-1]
		viaGateway := v.hosts != nil && c.gateway.open(v, v.hosts.of[p.Rank]) && p != v.hosts.of[p.Rank].entrance
		if (!o.speaks || viaGateway) && p.asked.Load() < o.Seq {
			continue
		}
		if v.hosts != nil && holders == nil {
			holders = c.localHolders(o)
		}
		f := c.outbox.frameOf(o, wire.KindHold)
		f.Payload, f.Total = holders, uint64(len(holders))
		if errors.Is(c.outbox.send(p, f), device.ErrFull) {
			c.waker.retryWithin(fullWait)
			return false
		}
	}
	return true
}

// localHolders returns the local members that have joined the hop, in the outbox's scratch memory.
func (c *Comm) localHolders(o *Op) rankSet {
	set := rankSet(c.outbox.frame(c.cfg.Shape.setBytes()))
	clear(set)
	for _, p := range o.Ver.locals {
		if c.gateway.reached(p, o.key(), stageHolds) {
			set.add(p.Rank)
		}
	}
	return set
}

// remoteHolds reports whether a remote member is known to have joined the hop.
func (c *Comm) remoteHolds(v *Version, p *peer, k opKey) bool {
	via := v.hosts.gatewayFor(p.Rank)
	if via != nil && c.gateway.heard(via, k, stageHolds) {
		return true
	}
	return c.inbox.holdFrom(p.Rank, k.epoch, k.seq, k.phase)
}

// decide advances the control word to the operation, and reports whether the operation is decided. It fails while the word is closed for a
// view change, or belongs to a version that this rank has not installed. The store to completing must come first: CloseWord closes the word
// and then reads completing, so it sees every operation that was decided before the close.
//
// An operation at or below a cut is decided already, and needs no swap. But the word must still be open and belong to the current version.
// If it is closed, a view change has already read this rank's progress, and might choose a lower cut while this rank returns.
func (c *Comm) decide(o *Op) bool {
	faultpoint.Hit(faultpoint.DecideBefore)
	c.own.completing.Store(o.Seq)
	v := c.cur.Load()
	if cut, ended := o.Ver.cut(); ended && o.Seq > cut {
		return false
	}
	for {
		w := c.control.Load()
		d := controlWord(w)
		if !c.isCurrent(d, v) {
			return false
		}
		if cl := d.closed(); cl != 0 {
			if cl == closedFor(v.Epoch) { // the view is installed already, but a process that had been paused has closed the word for it only now
				c.control.CompareAndSwap(w, w&^0xffff)
				continue
			}
			return false
		}
		if !behind(d.seq(), o.Seq, decSeqBits) || v == o.Ver && c.control.CompareAndSwap(w, uint64(decided(c.generation, v.Epoch, o.Seq))) {
			faultpoint.Hit(faultpoint.DecideAfter)
			return true
		}
		if v != o.Ver {
			return false // a later view change has lowered the cut, and this rank has not installed that view yet
		}
	}
}

// finish publishes that this rank has completed the operation, which lets the peers reuse their staging buffers.
func (c *Comm) finish(o *Op) {
	faultpoint.Hit(faultpoint.ReturnBefore)
	o.path.leave(o, true) // this must happen before peers learn that they may reuse memory
	c.own.done.Store(o.Seq)
	c.waker.wakeWaiters()
	if len(o.Ver.remotes) > 0 {
		c.inbox.collect(o.Ver)
		c.gateway.offer(o.Ver)
	}
}
