package rpc

import (
	"encoding/binary"
	"sync/atomic"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// Within a host, a frame for a side that is polling goes through shared memory, which saves the system calls and wakes no thread. Each
// direction has one mailbox, so the two sides must take turns. The socket carries all other frames, and tells when a side has gone.
const (
	mailboxBytes  = 256 << 10 // a full batch of ordinary keys fits
	spinsPerYield = 64
)

// The states of a mailbox.
const (
	asleep   = iota // the receiver reads the socket
	awake           // the receiver will look here first
	full            // a frame is here
	bypassed        // a frame is in the socket
)

type mailbox struct {
	state *atomic.Uint32
	frame []byte
}

func newMailbox(memory []byte) mailbox {
	return mailbox{host.Word32(memory, 0), memory[host.LineBytes:mailboxBytes]}
}

// OfferMailboxes is the master's part of setting them up.
func (c *Conn) OfferMailboxes(s *peernet.Stream) (err error) {
	if c.shared, err = offerMemory(s, 2*mailboxBytes); c.shared != nil {
		c.in, c.out = newMailbox(c.shared.Bytes()), newMailbox(c.shared.Bytes()[mailboxBytes:])
	}
	return err
}

// AcceptMailboxes is the client's part.
func (c *Conn) AcceptMailboxes(s *peernet.Stream) (err error) {
	if c.shared, err = acceptMemory(s, 2*mailboxBytes); c.shared != nil {
		c.out, c.in = newMailbox(c.shared.Bytes()), newMailbox(c.shared.Bytes()[mailboxBytes:])
	}
	return err
}

// post reports whether a frame has gone through the mailbox. This side's own is ready for the answer in any case.
func (c *Conn) post(frame []byte) bool {
	if c.shared == nil {
		return false
	}
	c.in.state.Store(awake)
	if len(frame) <= len(c.out.frame) && c.out.state.Load() == awake {
		if copy(c.out.frame, frame); c.out.state.CompareAndSwap(awake, full) {
			return true
		}
	}
	c.out.state.Store(bypassed)
	return false
}

// Withdraw takes the last frame back, and reports whether it is certain that the other side has not received it.
func (c *Conn) Withdraw() bool { return c.shared != nil && c.out.state.CompareAndSwap(full, bypassed) }

func (c *Conn) pollMailbox() bool {
	for n := 1; c.in.state.Load() == awake; n++ {
		if host.Spin(1); n%spinsPerYield == 0 {
			if host.Nanotime() > c.pollUntil {
				return false
			}
			host.SchedYield()
		}
	}
	return c.collect()
}

// collect moves a frame from the mailbox into the buffer, where the other side cannot change it. Without one, the next frame will come
// through the socket.
func (c *Conn) collect() bool {
	if c.in.state.CompareAndSwap(awake, asleep) || c.in.state.Load() != full {
		return false
	}
	n := min(headBytes+int(binary.LittleEndian.Uint32(c.in.frame)), len(c.in.frame))
	c.buffer = append(c.buffer[:0], c.in.frame[:n]...)
	if c.buffer = c.buffer[:cap(c.buffer)]; c.in.state.CompareAndSwap(full, asleep) {
		c.end = n
	}
	return c.end > 0
}
