package rma

import (
	"errors"
	"net"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/transport/sockstate"
)

// A target that was paused finds the bytes of writes in its sockets, although their initiator may
// have reported them as failed long ago. Two rules make it discard those bytes:
//
//   - It stops when the connection has been closed or reset.
//   - A partition hides the reset, so a request also says when it expires, on the target's clock.
//
// In both cases the target ends the lane. An initiator that still wants the write repeats it.
const (
	// WriteLease is how long the writes of a lane stay valid without progress. Once a peer has been
	// silent for longer, they can be failed before their deadline.
	WriteLease = 3 * time.Second

	// hangUpCheck is how often a busy target asks whether its initiator has hung up.
	hangUpCheck = time.Millisecond

	// maxExpiry is the latest deadline that fits into a millis.
	maxExpiry = 20 * 24 * time.Hour
)

var errAbandoned = errors.New("the initiator has given up a write, or may have")

// millis is a time in milliseconds on the target's clock, modulo 2^32.
type millis uint32

func toMillis(t time.Duration) millis { return millis(t / time.Millisecond) }

// near returns the time that m stands for, which must be within three weeks of t.
func (m millis) near(t time.Duration) time.Duration {
	return t.Truncate(time.Millisecond) + time.Duration(int32(m-toMillis(t)))*time.Millisecond
}

// targetClock converts the initiator's times to the target's. It errs on the early side, both for
// the delay of a message and for a drift of 0.1%, so a write never expires too late.
type targetClock struct {
	offset atomic.Int64 // 0 until the target has told its time
}

func slowed(t time.Duration) time.Duration { return t - t>>10 }

// set records a time from the target's hello. A target of release 0.4.0 sends 0.
func (c *targetClock) set(theirs, t time.Duration) {
	if theirs != 0 {
		c.offset.Store(int64(theirs - slowed(t)))
	}
}

// improve records a time from a reply, unless an earlier message was faster.
func (c *targetClock) improve(theirs, t time.Duration) {
	if int64(theirs-slowed(t)) > c.offset.Load() {
		c.set(theirs, t)
	}
}

// expiry returns the word with which a request expires, or 0 if the target's time is unknown. heard
// is when the peer's present silence began.
func (c *targetClock) expiry(heard, deadline time.Duration) uint64 {
	offset := time.Duration(c.offset.Load())
	if offset == 0 {
		return 0
	}
	lease := toMillis(offset + slowed(heard) + WriteLease)
	end := toMillis(offset + slowed(deadline))
	return uint64(lease) | uint64(end)<<32
}

// writeGate decides whether a session may still store its initiator's bytes.
type writeGate struct {
	socket  *sockstate.Probe
	checked time.Duration // when the socket was last seen open

	expires  bool          // the current request has an expiry
	lease    time.Duration // the lane's; each step before it extends it
	deadline time.Duration // the current request's
}

func newWriteGate(c net.Conn) writeGate { return writeGate{socket: sockstate.New(c)} }

// begin takes the expiry of a request that is read at time t.
func (g *writeGate) begin(expiry uint64, t time.Duration) {
	g.expires = expiry != 0
	if g.expires {
		g.lease = max(g.lease, millis(expiry).near(t))
		g.deadline = millis(expiry >> 32).near(t)
	}
}

// renew records a step at time t. A lease that has ended stays so until a request brings a new one.
func (g *writeGate) renew(t time.Duration) {
	if t < g.lease {
		g.lease = t + WriteLease
	}
}

// admits reports whether a step of a write may run at time t.
func (g *writeGate) admits(t time.Duration) bool {
	if g.expires && t >= min(g.lease, g.deadline) {
		return false
	}
	if t-g.checked > hangUpCheck {
		if g.socket.HungUp() {
			return false
		}
		g.checked = t
	}
	return true
}
