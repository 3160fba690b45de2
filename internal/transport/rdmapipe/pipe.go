// Package rdmapipe implements a byte stream over RDMA sends and receives. A Pipe replaces the socket under a stream.Link, which numbers the
// frames, and resends them over its next connection if the pipe fails.
//
// Bytes arrive only in buffers that the receiver has posted, so no peer holds a key to any memory. Credit-based flow control keeps the
// sender within those buffers. A slow or stopped receiver therefore blocks the sender, as a full socket does, and causes no error.
//
// The package has no goroutine and no clock. Its user polls the Hub, or sleeps on its descriptor.
//
// A link's frames carry small operations, messages, ep's parts, requests for remote keys, the completion round and
// the membership protocol. A link starts on TCP, and moves to one rail once it has carried data. It then has one
// queue pair and 512 KiB of pinned buffers at each end. If that rail fails, the link goes on over TCP. It then tries
// the other rails, and a cut one again every 5 s at most.
package rdmapipe

import (
	"encoding/binary"
	"errors"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
)

// A message is a header followed by zero or more bytes of the stream. The header carries the credits: the number of receive buffers that
// its sender has posted so far, modulo 2^32, little endian.
const headerBytes = 4

var (
	errMalformed = errors.New("the peer has sent a malformed RDMA message")
	// ErrStalled is the error of a pipe on which Check has found no progress for too long.
	ErrStalled = errors.New("the adapter has neither completed a send nor reported an error")
)

// Pipe is one end of a connection. It implements stream.Pipe, never blocks on a peer, and is safe for concurrent use.
type Pipe struct {
	hub   *Hub
	id    uint32
	token uint64
	ready bool // the pipe is in Hub.ready; guarded by Hub.mu

	mu      sync.Mutex       // taken after Hub.mu
	conn    rdma.MessageConn // nil after Close
	err     error            // the first failure
	ended   bool             // no more messages will arrive
	out, in [][]byte
	lengths []uint32 // the length of the message in each receive buffer
	batch   []uint32 // the lengths of the messages that post is sending
	offset  int      // the offset of the next unread byte in the oldest message

	// These count messages, and wrap around:
	sent, completed uint32
	limit           uint32 // the number of receive buffers that the peer has posted
	arrived, read   uint32
	posted, told    uint32 // the receive buffers posted here, and how many of them the peer was told of

	checked uint32 // the value of completed at the last Check
	stalls  int    // consecutive checks that found sends in flight and no new completion
}

// size returns the number of buffers in each ring, which is a power of two and at least 4.
func (p *Pipe) size() uint32 { return uint32(len(p.in)) }

// Address returns what the other end passes to Connect.
func (p *Pipe) Address() []byte { return p.conn.Address() }

// Connect connects the pipe to the other end's address. It must precede all calls other than Address and Close.
func (p *Pipe) Connect(address []byte) error { return p.conn.Connect(address) }

// Probe sends an empty message on a pipe that has sent nothing yet. Once Flushed returns true, the path is known to work in both
// directions.
func (p *Pipe) Probe() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.post(nil, 1)
}

// Flushed reports whether the peer's adapter has received everything that was sent. It returns an error if the pipe has failed.
func (p *Pipe) Flushed() (bool, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.err == nil && p.completed == p.sent, p.err
}

// Failure returns the reason why the pipe has failed. It returns nil if the pipe works, or was merely closed.
func (p *Pipe) Failure() error {
	if _, err := p.Flushed(); err != device.ErrClosed {
		return err
	}
	return nil
}

// room returns how many messages can be sent now while leaving keep credits unused.
func (p *Pipe) room(keep uint32) int {
	return min(int(p.limit-p.sent)-int(keep), int(p.size()-(p.sent-p.completed)))
}

// Send implements stream.Pipe. It leaves the last credit to returnCredits. Otherwise both ends could run out, and neither could send the
// other new credits.
func (p *Pipe) Send(b []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	room := p.room(1)
	switch {
	case p.err != nil:
		return 0, p.err
	case len(b) == 0:
		return 0, nil
	case room <= 0:
		return 0, unix.EAGAIN
	}
	n := p.post(b, room)
	return n, p.err
}

// post sends a prefix of b in at least one and at most room messages, and returns the prefix's length.
func (p *Pipe) post(b []byte, room int) (n int) {
	p.batch = p.batch[:0]
	for len(p.batch) == 0 || n < len(b) && len(p.batch) < room {
		message := p.out[p.sent%p.size()]
		binary.LittleEndian.PutUint32(message, p.posted)
		k := copy(message[headerBytes:], b[n:])
		p.batch, p.sent, n = append(p.batch, uint32(headerBytes+k)), p.sent+1, n+k
	}
	p.told = p.posted
	p.fail(p.conn.Send(p.batch))
	return n
}

// Recv implements stream.Pipe. It returns the bytes that have arrived before it reports a failure or the end of the stream.
func (p *Pipe) Recv(b []byte) (n int, _ error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for p.read != p.arrived {
		i := p.read % p.size()
		k := copy(b[n:], p.in[i][headerBytes+p.offset:p.lengths[i]])
		n, p.offset = n+k, p.offset+k
		if headerBytes+p.offset < int(p.lengths[i]) {
			break
		}
		p.read, p.offset = p.read+1, 0
	}
	p.returnCredits()
	switch {
	case n > 0:
		return n, nil
	case p.err != nil || p.ended:
		return 0, p.err
	}
	return 0, unix.EAGAIN
}

// Unread reports whether Recv would return bytes, an error or the end of the stream. A reader that has stopped early uses it to learn that
// it must call Recv again.
func (p *Pipe) Unread() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.read != p.arrived || p.err != nil || p.ended
}

// returnCredits reposts the receive buffers that have been read, in batches. The next outgoing message tells the peer. Once half of the
// ring's credits are unreported, it sends an empty message for that.
func (p *Pipe) returnCredits() {
	if free := p.read + p.size() - p.posted; free > p.size()/8 && p.err == nil {
		p.posted += free
		p.fail(p.conn.Repost(int(free)))
	}
	if p.posted-p.told >= p.size()/2 && p.room(0) > 0 && p.err == nil {
		p.post(nil, 1)
	}
}

func (p *Pipe) fail(err error) {
	if p.err == nil {
		p.err = err
	}
}

// handle applies an event of the connection, and reports whether Recv or Send may now make progress.
func (p *Pipe) handle(e *rdma.MessageEvent) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case e.Err != nil:
		p.fail(e.Err)
	case e.Sent > 0:
		full := p.sent-p.completed == p.size()
		p.completed += uint32(e.Sent)
		return full
	case p.err != nil:
	case e.Received < headerBytes:
		p.fail(errMalformed)
	default:
		i := p.arrived % p.size()
		limit := binary.LittleEndian.Uint32(p.in[i])
		if limit-p.limit > p.sent+p.size()-p.limit { // the limit has decreased, or includes buffers that the peer cannot have reposted yet
			p.fail(errMalformed)
			break
		}
		p.limit, p.lengths[i], p.arrived = limit, uint32(e.Received), p.arrived+1
	}
	return true
}

// End records that the peer has closed its end. The caller must have polled the Hub after learning that, so that no message is lost.
func (p *Pipe) End() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.ended = true
}

// Check is called periodically. It fails the pipe if sends have been in flight for more than patience periods without any completion,
// because the adapter's own timeout can be set to minutes. It reports whether the pipe has failed.
func (p *Pipe) Check(patience int) (failed bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.stalls++
	if p.completed != p.checked || p.completed == p.sent {
		p.checked, p.stalls = p.completed, 0
	}
	if p.stalls > patience {
		p.fail(ErrStalled)
	}
	return p.err != nil
}

// CloseWrite implements stream.Pipe. It does nothing, because the peer learns of the end by other means and calls End.
func (p *Pipe) CloseWrite() {}

// Close implements stream.Pipe. It can take milliseconds to destroy the queue pair. It is idempotent.
func (p *Pipe) Close() {
	p.mu.Lock()
	conn := p.conn
	p.conn, p.read = nil, p.arrived
	p.fail(device.ErrClosed)
	p.mu.Unlock()
	if conn != nil {
		conn.Close()
		p.hub.remove(p)
	}
}
