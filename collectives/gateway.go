package collectives

import (
	"errors"
	"sync/atomic"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

// stage is a wait of an operation in which a rank needs a frame from every remote member.
type stage int

const (
	stageParts stage = iota // only in an Exchange
	stageHolds
	stages
)

// opKey identifies one attempt at an operation, or at one half of a pair.
type opKey struct {
	epoch, seq uint64
	phase      uint8
}

func (o *Op) key() opKey            { return opKey{o.Ver.Epoch, o.Seq, o.Phase} }
func keyOf(f *device.Frame) opKey   { return opKey{f.Version, f.Seq, f.Phase} }
func (k opKey) from(rank int) inKey { return inKey{rank, k.epoch, k.seq, k.phase} }

// mark returns the value of a word that is set for this attempt.
func (k opKey) mark() uint64 { return stampOf(k.epoch, k.seq)<<stampShift | 1 }

// gateway tells this host which stages the remote members have passed, and decides when to wake it (see hosts.go).
// Whoever sets the last word of a stage sees all the others, and wakes the host once. The driver and the event loop
// both call it.
type gateway struct {
	*common
	offers []atomic.Uint64 // by rank: the last epoch in which it has offered to be the gateway for this host

	offeredIn uint64 // the last epoch in which this rank has sent all its offers; owned by the driver
}

// offer tells the hosts that this rank serves that they may use it. The driver calls it after each operation.
func (g *gateway) offer(v *Version) {
	if v.hosts == nil || !v.hosts.shares || g.offeredIn == v.Epoch {
		return
	}
	g.offeredIn = v.Epoch
	for _, h := range v.hosts.served {
		for _, p := range h.members {
			f := device.Frame{Header: wire.Header{Kind: wire.KindDone, Flags: flagOffer, Version: v.Epoch}}
			if errors.Is(g.outbox.send(p, &f), device.ErrFull) {
				g.offeredIn = 0
			}
		}
	}
}

// open reports whether this rank may send to a host's gateway.
func (g *gateway) open(v *Version, h *remoteHost) bool {
	return h != nil && g.offers[h.entrance.Rank].Load() == v.Epoch
}

// staging returns a staging buffer of this rank or a local member, or nil if the member has no area yet.
func (c *common) staging(p *peer, k opKey) *stagingBuffer {
	a := c.areaOf(p)
	if a == nil {
		return nil
	}
	return &a.staging[c.stagingIndex(k.seq, k.phase)]
}

// heard reports whether a gateway has the frames of a stage from all ranks that it serves.
func (g *gateway) heard(p *peer, k opKey, st stage) bool {
	s := g.staging(p, k)
	return s != nil && s.heard[st].Load() == k.mark()
}

// update publishes whether this rank has heard all ranks that it serves.
func (g *gateway) update(v *Version, k opKey, st stage) (changed bool) {
	me := v.peers[g.cfg.Rank]
	if len(v.hosts.served) == 0 || g.heard(me, k, st) || !g.inbox.hasAll(v.hosts.served, k, st) {
		return false
	}
	g.staging(me, k).heard[st].Store(k.mark())
	return true
}

// reached reports whether this rank or a local member has published its part, or its hold.
func (g *gateway) reached(p *peer, k opKey, st stage) bool {
	s := g.staging(p, k)
	if st == stageHolds {
		return s != nil && s.hold.Load() == k.mark()
	}
	return s != nil && s.pub.Load()>>stampShift == stampOf(k.epoch, k.seq)
}

// hostReached reports whether this rank and all local members have reached a stage.
func (g *gateway) hostReached(v *Version, k opKey, st stage) bool {
	for _, p := range v.locals {
		if !g.reached(p, k, st) {
			return false
		}
	}
	return g.reached(v.peers[g.cfg.Rank], k, st)
}

// complete reports whether the members of this host lack nothing of a stage, except frames that are on their way.
func (g *gateway) complete(v *Version, k opKey, st stage) bool {
	for _, p := range v.hosts.gateways {
		if !g.heard(p, k, st) {
			return false
		}
	}
	return g.hostReached(v, k, st)
}

// arrived is called when this rank has reached a stage. Frames may have come before it had installed the version.
func (g *gateway) arrived(o *Op, st stage) {
	v, k := o.Ver, o.key()
	g.update(v, k, st)
	if g.complete(v, k, st) || st == stageParts && g.relayCanSend(v, k) {
		g.waker.wakeWaiters()
	}
}

// relayCanSend reports whether a local member has waited only for the parts of this host (see Blocks.BeforeSend).
func (g *gateway) relayCanSend(v *Version, k opKey) bool {
	for _, p := range v.locals {
		if s := g.staging(p, k); s != nil && s.ack.Load() == k.mark() {
			return g.hostReached(v, k, stageParts)
		}
	}
	return false
}

// received is called for a frame of a stage, once it is in the inbox. It reports whether this rank's driver may
// sleep on, because the stage is not complete.
func (g *gateway) received(v *Version, rank int, k opKey, st stage) (maySleep bool) {
	done := g.own.done.Load()
	running := k.epoch == v.Epoch && done < k.seq && k.seq <= done+uint64(g.cfg.Shape.Depth)
	via := v.hosts.gatewayFor(rank)
	if via == nil || !running {
		return false
	}
	changed := via.Rank == g.cfg.Rank && g.update(v, k, st)
	if !g.complete(v, k, st) {
		published := g.reached(v.peers[g.cfg.Rank], k, stageParts) // otherwise it may need the sender's progress
		return published && g.askedFor.Load() < k.seq
	}
	if changed {
		g.waker.wakeWaiters()
	}
	return false
}
