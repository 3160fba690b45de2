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
	}
}
