package rpc

import (
	"sync"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/internal/protocol"
)

const (
	frameBytes = 128 << 10 // from this size on, a frame takes no more messages
	smallPiece = 1 << 20   // the Add of a piece below this size may be held back
)

// Outbox sends messages in order, and never makes its caller wait for the other side. It is safe for concurrent use. A failed write stops
// the sending, but does not close the connection, because its reader may still have messages to read. The reader closes it.
type Outbox struct {
	conn *Conn

	mu      sync.Mutex
	idle    sync.Cond
	queued  codec.Encoder
	open    int  // the offset in queued of the unfinished frame, or -1 if there is none
	writing bool // a goroutine is waiting for the socket
	failed  bool
	urgent  bool // some queued message must not be held back
	mirror  mirror
}

// NewOutbox takes over the sending side of a connection.
func NewOutbox(c *Conn) *Outbox {
	o := &Outbox{conn: c, open: -1}
	o.idle.L = &o.mu
	return o
}

// Send queues a message until the next Flush.
func (o *Outbox) Send(m *protocol.Message) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.failed {
		return
	}
	if o.open < 0 {
		o.open, o.queued = len(o.queued), append(o.queued, make([]byte, headBytes)...)
	}
	o.urgent = o.urgent || m.Op != protocol.Add || m.Piece.Bytes() >= smallPiece
	m.Encode(&o.queued)
	if len(o.queued)-o.open >= frameBytes {
		o.endFrame()
	}
}

func (o *Outbox) endFrame() {
	if o.open >= 0 {
		seal(o.queued[o.open:], 0)
		o.open = -1
	}
}

// Flush hands the queued messages to the kernel or the mirror, so that they arrive even if this process is killed. What the socket
// does not take now is sent in the background.
func (o *Outbox) Flush() {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.writing || len(o.queued) == 0 {
		return
	}
	o.endFrame()
	if !o.urgent && o.mirror.hold(o.queued) {
		return
	}
	o.urgent = false
	o.mirror.sent(len(o.queued))
	rest := o.conn.tryWrite(o.queued)
	if len(rest) == 0 && cap(o.queued) <= keptBytes {
		o.queued = o.queued[:0]
		return
	}
	o.queued, o.writing = nil, true
	go o.write(rest)
}

func (o *Outbox) write(b []byte) {
	defer bug.Caught()
	for more := true; more; {
		_, err := o.conn.Write(b)
		o.mu.Lock()
		o.endFrame()
		o.mirror.sent(len(o.queued))
		b, o.queued, o.failed = o.queued, nil, o.failed || err != nil
		more = len(b) > 0 && err == nil
		if !more {
			o.writing = false
			o.idle.Broadcast()
		}
		o.mu.Unlock()
	}
}

// Close closes the connection.
func (o *Outbox) Close() {
	_ = o.conn.Close()
	o.mu.Lock()
	defer o.mu.Unlock()
	o.failed = true
	if o.mirror.shared != nil {
		_ = o.mirror.shared.Close()
		o.mirror.shared = nil
	}
}

// Drain flushes, and waits until the socket has taken all messages or the connection has failed. It reports whether all were sent.
func (o *Outbox) Drain() (sent bool) {
	o.Flush()
	o.mu.Lock()
	defer o.mu.Unlock()
	for o.writing {
		o.idle.Wait()
	}
	return !o.failed
}
