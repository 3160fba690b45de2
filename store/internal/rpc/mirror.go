package rpc

import (
	"bytes"
	"encoding/binary"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// An owner needs the description of a small piece only if the master stops, and waking the owner for each would take longer than the put.
// So an Outbox holds such messages back until an urgent one follows. It keeps a copy in shared memory, the mirror, which the owner reads
// when the connection has ended. The mirror starts with one word: (the copy's position in the stream << lengthBits) | its length.
const (
	lengthBits  = 20
	mirrorBytes = 128<<10 - host.LineBytes
)

// mirror is the sender's state for that shared memory. The lock of its Outbox guards it.
type mirror struct {
	shared *host.Segment
	start  uint64 // the position of the held frames in the stream
	length int    // the number of bytes that have been copied into the mirror
}

// hold copies frames into the mirror, and reports whether they fit. It skips the prefix that an earlier call has copied.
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

// sent records that n bytes were passed to the socket, which empties the mirror.
func (m *mirror) sent(n int) { m.start, m.length = m.start+uint64(n), 0 }

// OfferMirror creates the mirror that lets the outbox hold messages back, if the peer is on this host. Call it before the first Send.
func (o *Outbox) OfferMirror(s *peernet.Stream) (err error) {
	o.mirror.shared, err = offerMemory(s, host.LineBytes+mirrorBytes)
	return err
}

// AcceptMirror maps the mirror that the master has offered, if any.
func (c *Conn) AcceptMirror(s *peernet.Stream) (err error) {
	c.mirror, err = acceptMemory(s, host.LineBytes+mirrorBytes)
	return err
}

// HeldBack returns the bodies of the frames that are in the mirror, and that ReadFrame has not returned. Call it after the connection has
// ended.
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
