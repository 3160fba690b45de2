package rpc

import (
	"bytes"
	"encoding/binary"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// An owner needs the description of a small piece only if the master stops, and waking it for each would take longer than the put. So an
// Outbox holds such messages back until another follows, and keeps a copy in shared memory, which the owner reads when the connection
// has ended. The memory starts with one word: the position of the copy in the stream << lengthBits | its length.
const (
	lengthBits  = 20
	mirrorBytes = 128<<10 - host.LineBytes
)

type mirror struct {
	shared *host.Segment
	start  uint64 // bytes of the stream before the held frames
	length int    // of those that have been copied
}

// hold copies frames, of which the first may have been copied before, and reports whether they fit.
func (m *mirror) hold(frames []byte) bool {
	if m.shared == nil || len(frames) > mirrorBytes {
		return false
	}
	word := host.Word64(m.shared.Bytes(), 0)
	if m.length == 0 {
		word.Store(m.start << lengthBits)
	}
	copy(m.shared.Bytes()[host.LineBytes+m.length:], frames[m.length:])
	m.length = len(frames)
	word.Store(m.start<<lengthBits | uint64(m.length))
	return true
}

// sent follows the passing of so many bytes to the socket.
func (m *mirror) sent(n int) { m.start, m.length = m.start+uint64(n), 0 }

// OfferMirror lets the outbox hold messages back. It comes before the first Send.
func (o *Outbox) OfferMirror(s *peernet.Stream) (err error) {
	o.mirror.shared, err = offerMemory(s, host.LineBytes+mirrorBytes)
	return err
}

// AcceptMirror is the other side's part.
func (c *Conn) AcceptMirror(s *peernet.Stream) (err error) {
	c.mirror, err = acceptMemory(s, host.LineBytes+mirrorBytes)
	return err
}

// HeldBack returns the bodies of the frames that follow those that were read, and that the other side had not sent.
func (c *Conn) HeldBack() (bodies [][]byte) {
	if c.mirror == nil {
		return nil
	}
	word := host.Word64(c.mirror.Bytes(), 0)
	state := word.Load()
	length, skip := min(state&(1<<lengthBits-1), mirrorBytes), (c.received<<lengthBits-state>>lengthBits<<lengthBits)>>lengthBits
	if skip >= length {
		return nil
	}
	rest := bytes.Clone(c.mirror.Bytes()[host.LineBytes:][skip:length])
	for word.Load()>>lengthBits == state>>lengthBits && len(rest) >= headBytes {
		n := headBytes + int(binary.LittleEndian.Uint32(rest))
		if n > len(rest) || !intact(rest[:n]) {
			break
		}
		bodies, rest = append(bodies, rest[headBytes:n]), rest[n:]
	}
	return bodies
}
