// Package rpc carries the store's messages in frames. Its calls run on the caller's goroutine and poll briefly before they sleep,
// because a wake-up takes longer than the master's work.
package rpc

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"runtime"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/store/internal/protocol"
)

// A frame has a head of 9 bytes:
//
//	0 length of the body (4)   4 CRC32C of the kind and the body (4)   8 kind
const headBytes = 9

const (
	bufferBytes = 16 << 10
	keptBytes   = 1 << 20 // a larger buffer is released after use
)

// ErrFrame means that a connection has delivered a malformed frame.
var ErrFrame = errors.New("malformed message")

// Start empties e, and leaves room for the head of a frame.
func Start(e *codec.Encoder) {
	if cap(*e) > keptBytes {
		*e = nil
	}
	*e = append((*e)[:0], make([]byte, headBytes)...)
}

func seal(frame []byte, kind uint8) {
	frame[8] = kind
	binary.LittleEndian.PutUint32(frame, uint32(len(frame)-headBytes))
	binary.LittleEndian.PutUint32(frame[4:], wire.Checksum(0, frame[8:]))
}

func intact(frame []byte) bool {
	return wire.Checksum(0, frame[8:]) == binary.LittleEndian.Uint32(frame[4:])
}

// Conn reads and writes frames. At most one goroutine may read, and one may write, at a time.
type Conn struct {
	net.Conn
	raw syscall.RawConn // nil with TLS

	buffer     []byte
	start, end int // the unread bytes are buffer[start:end]
	pollUntil  int64
	poll       func(fd uintptr)

	shared  *host.Segment // the memory of the mailboxes, or nil if there are none
	in, out mailbox

	mirror   *host.Segment
	received uint64 // the total bytes of the frames that ReadFrame has returned

	unsent []byte
	send   func(fd uintptr)
}

// NewConn wraps a connection, and clears its deadline.
func NewConn(c net.Conn) *Conn {
	_ = c.SetDeadline(time.Time{})
	x := &Conn{Conn: c, buffer: make([]byte, bufferBytes)}
	if s, ok := c.(syscall.Conn); ok {
		x.raw, _ = s.SyscallConn()
	}
	x.poll, x.send = x.pollSocket, x.sendSome
	return x
}

// Close ends the connection at once. It bypasses TLS, whose Close would wait for a peer that does not read.
func (c *Conn) Close() error {
	if t, ok := c.Conn.(interface{ NetConn() net.Conn }); ok {
		return t.NetConn().Close()
	}
	return c.Conn.Close()
}

// Free closes the connection and unmaps its shared memory. Only the goroutine that reads the connection may call it.
func (c *Conn) Free() {
	_ = c.Close()
	for _, s := range []*host.Segment{c.shared, c.mirror} {
		if s != nil {
			_ = s.Close()
		}
	}
	c.shared, c.mirror = nil, nil
}

// WriteFrame sends a frame that was begun with Start. After an error the other side cannot have received it.
func (c *Conn) WriteFrame(kind uint8, frame []byte) error {
	if len(frame)-headBytes > protocol.MaxMessage {
		return fmt.Errorf("%w: a message of %d bytes", protocol.ErrInvalid, len(frame))
	}
	seal(frame, kind)
	if c.post(frame) {
		return nil
	}
	_, err := c.Write(frame)
	return err
}

// tryWrite sends what the socket takes without waiting, and returns the rest. A later Write reports errors.
func (c *Conn) tryWrite(b []byte) (rest []byte) {
	c.unsent = b
	if c.raw != nil {
		_ = c.raw.Control(c.send)
	}
	return c.unsent
}

func (c *Conn) sendSome(fd uintptr) {
	if n, err := unix.SendmsgN(int(fd), c.unsent, nil, nil, unix.MSG_NOSIGNAL); err == nil {
		c.unsent = c.unsent[n:]
	}
}

// pollers counts the goroutines in Poll. maxPollers limits those that spin, so that one processor is left for other work.
var (
	pollers    atomic.Int64
	maxPollers = int64(max(1, runtime.GOMAXPROCS(0)-1))
)

// Poll busy-waits for input for at most d, and reports whether ReadFrame will find bytes.
func (c *Conn) Poll(d time.Duration) bool {
	if c.start < c.end || c.raw == nil {
		return c.start < c.end
	}
	c.reset()
	if pollers.Add(1) <= maxPollers {
		c.pollUntil = host.Nanotime() + int64(d)
		if c.shared == nil || !c.pollMailbox() && c.in.state.Load() == bypassed {
			_ = c.raw.Control(c.poll)
		}
	}
	pollers.Add(-1)
	return c.end > 0
}

func (c *Conn) pollSocket(fd uintptr) {
	for {
		n, err := unix.Read(int(fd), c.buffer)
		c.end = max(n, 0)
		if err != unix.EAGAIN || host.Nanotime() > c.pollUntil {
			return
		}
		host.SchedYield()
	}
}

func (c *Conn) reset() {
	c.start, c.end = 0, 0
	if len(c.buffer) > keptBytes {
		c.buffer = make([]byte, bufferBytes)
	}
}

// ReadFrame returns the next frame. Its body is valid until the next call of ReadFrame or Poll.
func (c *Conn) ReadFrame() (kind uint8, body []byte, err error) {
	if c.start == c.end {
		c.reset()
		if c.shared != nil {
			c.collect()
		}
	}
	if err := c.fill(headBytes); err != nil {
		return 0, nil, err
	}
	n := int(binary.LittleEndian.Uint32(c.buffer[c.start:]))
	if n > protocol.MaxMessage {
		return 0, nil, fmt.Errorf("%w: it has %d bytes", ErrFrame, n)
	}
	if err := c.fill(headBytes + n); err != nil {
		return 0, nil, err
	}
	frame := c.buffer[c.start:][:headBytes+n]
	if !intact(frame) {
		return 0, nil, fmt.Errorf("%w: wrong checksum", ErrFrame)
	}
	c.start, c.received = c.start+len(frame), c.received+uint64(len(frame))
	return frame[8], frame[headBytes:], nil
}

// fill reads from the socket until the buffer has at least n unread bytes.
func (c *Conn) fill(n int) error {
	if c.start+n > len(c.buffer) {
		c.start, c.end = 0, copy(c.buffer, c.buffer[c.start:c.end])
		if n > len(c.buffer) {
			c.buffer = slices.Grow(c.buffer[:c.end], n-c.end)
			c.buffer = c.buffer[:cap(c.buffer)]
		}
	}
	for c.end-c.start < n {
		got, err := c.Read(c.buffer[c.end:])
		c.end += got
		if err != nil && c.end-c.start < n {
			return err
		}
	}
	return nil
}
