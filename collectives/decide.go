package collectives

import (
	"errors"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/wire"
)

// heldByAll is the completion hop: in a group over several hosts a rank of class (b), or with much to hold, returns only
// when every member has said that it holds all.
func (c *Comm) heldByAll(o *Op) bool {
	v := o.Ver
	if o.hopped || !c.hasHop(o) {
		return true
	}
	if o.held == 0 {
		o.held = 1
		c.stagingOf(c.own, o).hold.Store(stampOf(v.Epoch, o.Seq)<<stampShift | 1)
		c.waker.wakeWaiters()
	}
	for ; o.held <= len(v.remotes); o.held++ {
		if err := c.outbox.send(v.remotes[o.held-1], c.outbox.frameOf(o, wire.KindHold)); errors.Is(err, device.ErrFull) {
			c.waker.retryWithin(fullWait)
			return false
		}
	}
	for _, p := range v.locals {
		a := p.area.Load()
		if a == nil || c.stagingOf(a, o).hold.Load() != stampOf(v.Epoch, o.Seq)<<stampShift|1 {
			return false
		}
	}
	for _, p := range v.remotes {
		if !c.inbox.holdFrom(p.Rank, v.Epoch, o.Seq, o.Phase) {
			return false
		}
	}
	return true
}

// mayLeave reports whether the first half of a pair may be done, if reads travel in frames.
// Its caller may then end it and stop stepping, so a half that uses
// reads waits until all members hold their parts. Any other half only says that it holds its own.
func (c *Comm) mayLeave(o *Op) bool {
	return c.heldByAll(o) || !o.Bulk() && o.held > len(o.Ver.remotes)
}

// decide makes the host's word say that the operation is decided, with all members of its version, unless a promise has
// closed it or a new version has begun. We say first what we are about to complete: who closes the word reads that after.
//
// An operation that a cut has decided needs no swap, but the same care: the word must be that of the last version, and
// open, or somebody who promises now would not know that we are about to return from it, and a lower cut could follow.
func (c *Comm) decide(o *Op) bool {
	faultpoint.Hit(faultpoint.DecideBefore)
	c.own.completing.Store(o.Seq)
	v := c.cur.Load()
	if cut, over := o.Ver.cut(); over && o.Seq > cut {
		return false
	}
	for {
		w := c.control.Load()
		d := controlWord(w)
		if !c.isCurrent(d, v) {
			return false
		}
		if cl := d.closed(); cl != 0 {
			if cl == closedFor(v.Epoch) { // left over by one who was stopped: its view is ours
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
			return false // a lower cut, which we are about to learn of
		}
	}
}

func (c *Comm) finish(o *Op) {
	faultpoint.Hit(faultpoint.ReturnBefore)
	o.path.leave(o, true) // before the slot and the blocks may be used again
	c.own.done.Store(o.Seq)
	c.waker.wakeWaiters()
	if len(o.Ver.remotes) > 0 {
		c.inbox.collect(o.Ver)
	}
}
