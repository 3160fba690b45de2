package rpc

import (
	"encoding/binary"
	"sync/atomic"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// Within a host, a frame goes through shared memory if its receiver is polling, which saves the system calls and wakes no thread. Each
// direction has one mailbox, so requests and responses must alternate. The socket carries all other frames, and signals that a side has
// gone.
const (
	mailboxBytes  = 256 << 10 // enough for a full batch of keys of typical length
	spinsPerYield = 64
)

// The states of a mailbox.
const (
	asleep   = iota // the receiver reads the socket
	awake           // the receiver will check the mailbox before the socket
	full            // the mailbox holds a frame
	bypassed        // the frame was sent through the socket, or withdrawn
)

// mailbox is room for one frame in shared memory, with a state word that both processes change atomically.
type mailbox struct {
	state *atomic.Uint32
	frame []byte
}

func newMailbox(memory []byte) mailbox {
	return mailbox{host.Word32(memory, 0), memory[host.LineBytes:mailboxBytes]}
}

// OfferMailboxes creates the mailboxes and sends them to the client, if that is on this host. The master calls it.
func (c *Conn) OfferMailboxes(s *peernet.Stream) (err error) {
	c.shared, err = offerMemory(s, 2*mailboxBytes)
	if c.shared != nil {
		c.in, c.out = newMailbox(c.shared.Bytes()), newMailbox(c.shared.Bytes()[mailboxBytes:])
	}
	return err
}

// AcceptMailboxes maps the mailboxes that the master has offered, if any.
func (c *Conn) AcceptMailboxes(s *peernet.Stream) (err error) {
	c.shared, err = acceptMemory(s, 2*mailboxBytes)
	if c.shared != nil {
		c.out, c.in = newMailbox(c.shared.Bytes()), newMailbox(c.shared.Bytes()[mailboxBytes:])
	}
	return err
}

// post tries to send a frame through the mailbox, and reports whether it did. Either way it opens the incoming mailbox for the answer.
func (c *Conn) post(frame []byte) bool {
	if c.shared == nil {
		return false
	}
	c.in.state.Store(awake)
	if len(frame) <= len(c.out.frame) && c.out.state.Load() == awake {
		copy(c.out.frame, frame)
		if c.out.state.CompareAndSwap(awake, full) {
			return true
		}
	}
	c.out.state.Store(bypassed)
	return false
}

// Withdraw tries to take the last frame back out of the mailbox. If it returns true, the other side has certainly not received the frame.
func (c *Conn) Withdraw() bool { return c.shared != nil && c.out.state.CompareAndSwap(full, bypassed) }

func (c *Conn) pollMailbox() bool {
	for n := 1; c.in.state.Load() == awake; n++ {
		host.Spin(1)
		if n%spinsPerYield == 0 {
			if host.Nanotime() > c.pollUntil {
				return false
			}
			host.SchedYield()
		}
	}
	return c.collect()
}

// collect moves a frame from the mailbox into the buffer, where the other side cannot change it, and reports whether there was one. If not,
// it closes the mailbox, so that the next frame comes through the socket.
func (c *Conn) collect() bool {
	if c.in.state.CompareAndSwap(awake, asleep) || c.in.state.Load() != full {
		return false
	}
	n := min(headBytes+int(binary.LittleEndian.Uint32(c.in.frame)), len(c.in.frame))
	c.buffer = append(c.buffer[:0], c.in.frame[:n]...)
	c.buffer = c.buffer[:cap(c.buffer)]
	if c.in.state.CompareAndSwap(full, asleep) {
		c.end = n
	}
	return c.end > 0
}
