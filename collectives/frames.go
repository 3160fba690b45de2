package collectives

import (
	"errors"
	"math"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

// Frame delivers a frame of this group from the member with the given rank. The event loop calls it.
func (c *Comm) Frame(rank int, f *device.Frame) {
	v := c.cur.Load()
	p := v.peers[rank]
	if p != nil && p.Inc == f.Inc {
		p.completed(f.Completed)
	}
	maySleep := false
	switch f.Kind {
	case wire.KindData:
		switch {
		case f.Flags&flagPiece != 0:
			c.inbox.storePiece(rank, p, f)
		case f.Flags&flagReleased != 0:
			c.inbox.hold(rank, f, f.Phase|creditPhase)
		default:
			c.inbox.deposit(rank, p, f)
			maySleep = Kind(f.Op) == Exchange && c.gateway.received(v, rank, keyOf(f), stageParts) && f.Flags == 0
		}
	case wire.KindSummary:
		c.board.receive(rank, f)
		maySleep = c.gateway.received(v, rank, keyOf(f), stageParts)
	case wire.KindStep:
		c.inbox.storeMessage(rank, p, f)
	case wire.KindForward:
		if int(f.Tag) < c.size {
			c.inbox.deposit(int(f.Tag), nil, f)
		}
	case wire.KindHold:
		c.inbox.hold(rank, f, f.Phase)
		maySleep = c.gateway.received(v, rank, keyOf(f), stageHolds)
	case wire.KindNeed:
		c.forwarder.answer(rank, f)
		maySleep = true
	case wire.KindDone:
		switch {
		case f.Flags == flagOffer:
			raise(&c.gateway.offers[rank], f.Version)
		case f.Flags == flagHost:
			c.hostAcks.receive(v, rank, f)
			maySleep = true
		case f.Flags == flagAsk && p != nil:
			c.answer(v, p, f)
		}
	}
	if !maySleep {
		c.waker.notify()
	}
}

// Tell sends this rank's progress to the remote members, which retain data until they learn of it. They then send
// theirs directly, until it has reached this rank's. It reports whether there was new progress to send.
func (c *Comm) Tell() bool {
	v, done := c.cur.Load(), c.own.done.Load()
	told := &c.reportedDone
	if v.hosts != nil { // an acknowledgement of the timer has not asked for an answer
		told = &c.toldAsking
	}
	if done <= told.Load() || len(v.remotes) == 0 {
		return false
	}
	raise(&c.toTell, done)
	for _, p := range v.remotes {
		if !c.acknowledge(p, v, done, true) {
			return true // a link was full, so the next call sends the progress to all remote members again
		}
	}
	raise(told, done)
	raise(&c.reportedDone, done)
	return true
}

// Departed is called in place of Install when this rank has left the group, but not the world. It reports whether the group's memory can be
// freed. That is so when each local member for which alive is true has completed an operation of a later version, or has departed too.
func (c *Comm) Departed(cut uint64, alive func(rank int) bool) bool {
	c.own.done.Store(cut + 1)
	for _, p := range c.cur.Load().locals {
		if a, err := find(c.mem, p.Arena, c.cfg.Group, c.cfg.Shape); err == nil && a != nil && alive(p.Rank) && a.done.Load() <= cut {
			return false
		}
	}
	return true
}

// Quit tells the remote members that this rank needs nothing more from a failed group, whatever its progress. It returns false if a link
// was full, and must then be called again.
func (c *Comm) Quit() bool {
	for _, p := range c.cur.Load().remotes {
		f := device.Frame{}
		f.Kind, f.Version = wire.KindDone, c.cur.Load().Epoch
		if err := c.outbox.sendDone(p, &f, math.MaxUint64); errors.Is(err, device.ErrFull) {
			return false
		}
	}
	return true
}
