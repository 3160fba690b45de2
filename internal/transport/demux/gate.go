// Package demux routes a world's data frames from their link to their group. A Gate admits the frames of members, and Groups finds the
// group and the sender's rank in it. Both buffer frames that arrive shortly before the view or the group that they belong to. Only the
// event loop may use them.
package demux

import (
	"bytes"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
)

// FrameCost is the overhead in bytes that is counted for each buffered frame, in addition to its payload.
const FrameCost = 256

// Sender is the process at the other end of a link.
type Sender interface{ Nonce() [16]byte }

// Gate passes on the data frames of a world's members, labelled with the identity that their link has authenticated.
type Gate struct {
	// Deliver gets the frames of members.
	Deliver func(from fault.ID, f *device.Frame)
	// Watch, if set, sees each frame before Deliver does, except for frames that were buffered.
	Watch func(from fault.ID, f *device.Frame)
	// Expects reports whether a non-member may still become one. Its frames are buffered if so, and dropped otherwise.
	Expects func(Sender) bool
	// Limit is how many bytes may be buffered for one non-member. A frame beyond it is dropped and Overflow is called, which must end the
	// link or the world.
	Limit    int
	Overflow func(Sender)

	members map[[16]byte]fault.ID
	waiting map[[16]byte]*backlog
	closed  bool
}

// backlog holds the frames of a process that is not a member yet.
type backlog struct {
	frames []device.Frame
	bytes  int
}

// Clone copies a frame, so that it outlives the call that delivered it.
func Clone(f *device.Frame) device.Frame {
	return device.Frame{Header: f.Header, Payload: bytes.Clone(f.Payload)}
}

// Frame delivers, buffers or drops a frame, whose kind must be wire.KindData or above.
func (g *Gate) Frame(from Sender, f *device.Frame) {
	nonce := from.Nonce()
	if id, ok := g.members[nonce]; ok {
		if g.Watch != nil {
			g.Watch(id, f)
		}
		g.Deliver(id, f)
		return
	}
	if g.closed || !g.Expects(from) {
		return
	}
	b := g.waiting[nonce]
	if b == nil {
		b = new(backlog)
		if g.waiting == nil {
			g.waiting = map[[16]byte]*backlog{}
		}
		g.waiting[nonce] = b
	}
	b.bytes += len(f.Payload) + FrameCost
	if b.bytes > g.Limit {
		g.Overflow(from)
		return
	}
	b.frames = append(b.frames, Clone(f))
}

// Admit makes a process a member, and delivers its buffered frames.
func (g *Gate) Admit(nonce [16]byte, id fault.ID) {
	if g.closed {
		return
	}
	if g.members == nil {
		g.members = map[[16]byte]fault.ID{}
	}
	g.members[nonce] = id
	if b := g.waiting[nonce]; b != nil {
		delete(g.waiting, nonce)
		for i := range b.frames {
			g.Deliver(id, &b.frames[i])
		}
	}
}

// Drop ends the membership of a process, and discards its buffered frames.
func (g *Gate) Drop(nonce [16]byte) {
	delete(g.members, nonce)
	delete(g.waiting, nonce)
}

// Close discards all frames from now on.
func (g *Gate) Close() { g.members, g.waiting, g.closed = nil, nil, true }

// Buffered returns the number of frames that wait for a process to be admitted.
func (g *Gate) Buffered(nonce [16]byte) int {
	if b := g.waiting[nonce]; b != nil {
		return len(b.frames)
	}
	return 0
}
