package collectives

import (
	"errors"
	"sync/atomic"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

const (
	// AckTurns is the most calls of Acknowledge that one round over the remote members takes.
	AckTurns = 10
	// leastAcks is how many acknowledgements one call may send in any case. No frame is delivered meanwhile.
	leastAcks = 8
	// ackPatience is for how many rounds an acknowledgement waits for the next data frame to carry it.
	ackPatience = 10
)

// The flags of a wire.KindDone frame.
const (
	flagAsk   = 1 << iota // the sender wants the frames of the operations up to Seq directly (ask.go)
	flagHost              // all members of the sender's host have completed operation Seq (hostacks.go)
	flagOffer             // the sender is the gateway for the receiver's host, in this version
)

// peerAcks is what a remote member has been told of this rank's progress. The event loop owns the fields that are not atomic.
//
// Every frame carries its sender's progress, so a member that gets data in each operation lacks only the last one. Its acknowledgement is
// put off, but never left out: the member may have dropped a data frame of an older version.
type peerAcks struct {
	carried atomic.Uint64 // one more than the progress in the last frame that was no acknowledgement
	seen    uint64        // carried, as of the last round
	waits   int           // the rounds for which the acknowledgement may still be put off
	sent    uint64        // the progress in the last acknowledgement of a round
}

// putOff reports whether the acknowledgement of done may wait for another round.
func (a *peerAcks) putOff(done uint64) bool {
	if carried := a.carried.Load(); carried != a.seen {
		a.seen, a.waits = carried, ackPatience
	}
	if a.seen < done || a.waits == 0 {
		return false
	}
	a.waits--
	return true
}

// Acknowledge is Tell for a timer: it passes over the members that data frames keep informed, and sends only a part of a large round.
// unfinished means that the next call goes on with this round. more means that another round is needed. The event loop calls it.
func (c *Comm) Acknowledge() (unfinished, more bool) {
	v, done := c.cur.Load(), c.own.done.Load()
	if done <= c.reportedDone.Load() || len(v.remotes) == 0 {
		c.nextAck = 0
		return false, false
	}
	telling := c.reportedDone.Load() < c.toTell.Load() // a link was full in Tell
	byHost, sentByHost := false, false
	if !telling {
		byHost, sentByHost = c.hostAcks.advance(v, done)
	}
	spareBuffers := c.cfg.Shape.Depth > 2 // otherwise the member's next operation may need the last acknowledgement
	for budget := max(leastAcks, (len(v.remotes)+AckTurns-1)/AckTurns); c.nextAck < len(v.remotes); c.nextAck++ {
		if budget == 0 {
			return true, true
		}
		p := v.remotes[c.nextAck]
		if p.acks.sent >= done {
			continue
		}
		if asked := p.asked.Load() > p.acks.sent; !asked && (byHost || spareBuffers && p.acks.putOff(done)) {
			continue
		}
		budget--
		if c.acknowledge(p, v, done, telling) {
			p.acks.sent = done
		} else {
			sentByHost = false
		}
	}
	c.nextAck = 0
	for _, p := range v.remotes {
		done = min(done, p.acks.sent)
	}
	raise(&c.reportedDone, done)
	return false, !sentByHost
}

// acknowledge sends this rank's progress to one member. With asks, that member must answer with its own directly, and
// not by host. It returns false if the link was full.
func (c *Comm) acknowledge(p *peer, v *Version, done uint64, asks bool) bool {
	f := device.Frame{}
	f.Kind, f.Version, f.Seq = wire.KindDone, v.Epoch, done
	if asks && v.hosts != nil {
		f.Flags = flagAsk
	}
	return !errors.Is(c.outbox.send(p, &f), device.ErrFull)
}
