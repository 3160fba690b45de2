// Package rdmapipe makes a byte stream of RDMA sends and receives. A Pipe takes the place of a socket under a stream.Link, which
// numbers the frames, and sends them again over its next connection if the pipe fails.
//
// Bytes land only in buffers that the receiver has posted, so no peer has a key to any memory. Credits keep the sender within those
// buffers: a receiver that is slow or stopped holds the sender back as a full socket does, and breaks nothing.
//
// The package has no goroutine and no clock. Its user polls the Hub, or sleeps on its descriptor.
package rdmapipe

import (
	"encoding/binary"
	"errors"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
)

// A message is a header and the next bytes of the stream, which may be none. The header is the number of receive buffers that its
// sender has posted so far, modulo 2^32, little endian.
const headerBytes = 4

var (
	errMalformed = errors.New("the peer has sent a malformed RDMA message")
	// ErrStalled is the failure of a pipe that Check has given up.
	ErrStalled = errors.New("the adapter has neither completed a send nor reported an error")
)

// Pipe is one end of a connection. It implements stream.Pipe, never blocks on a peer, and is safe for concurrent use.
type Pipe struct {
	hub   *Hub
	id    uint32
	token uint64
	ready bool // it is in Hub.ready; under Hub.mu

	mu      sync.Mutex       // taken after Hub.mu
	conn    rdma.MessageConn // nil after Close
	err     error            // the first failure
	ended   bool             // no more messages will arrive
	out, in [][]byte
	lengths []uint32 // of the messages in in
	batch   []uint32 // of those being sent
	offset  int      // of the next unread byte in the oldest message

	// These count messages, and wrap around:
	sent, completed uint32
	limit           uint32 // up to which the peer has posted buffers
	arrived, read   uint32
	posted, told    uint32 // receive buffers, and how many of them the peer knows of

	checked uint32 // completed, at the last Check
	stalls  int    // checks in a row that found sends under way, and none completed
}

// size is the length of the rings, a power of two from 4 on.
func (p *Pipe) size() uint32 { return uint32(len(p.in)) }

// Address returns what the other end passes to Connect.
func (p *Pipe) Address() []byte { return p.conn.Address() }

// Connect makes the pipe ready. It comes before any call but Address and Close.
func (p *Pipe) Connect(address []byte) error { return p.conn.Connect(address) }

// Probe sends a message without bytes, on a pipe that has sent nothing. Once that is Flushed, the path works in both directions.
func (p *Pipe) Probe() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.post(nil, 1)
}

// Flushed reports whether the peer's adapter has all that was sent, or returns why it never will.
func (p *Pipe) Flushed() (bool, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.err == nil && p.completed == p.sent, p.err
}

// Failure returns why the pipe has failed, or nil if it has not, or only by its Close.
func (p *Pipe) Failure() error {
	if _, err := p.Flushed(); err != device.ErrClosed {
		return err
	}
	return nil
}

// room returns how many messages can be sent now, if some credits are kept back.
func (p *Pipe) room(keep uint32) int {
	return min(int(p.limit-p.sent)-int(keep), int(p.size()-(p.sent-p.completed)))
}

// Send implements stream.Pipe. It leaves the last credit to returnCredits, or two ends that have none could never tell each other.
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

// post sends the front of b in at least one and at most room messages, and returns its length.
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

// Recv implements stream.Pipe. What has arrived before a failure or the End is returned first.
func (p *Pipe) Recv(b []byte) (n int, _ error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for p.read != p.arrived {
		i := p.read % p.size()
		k := copy(b[n:], p.in[i][headerBytes+p.offset:p.lengths[i]])
		if n, p.offset = n+k, p.offset+k; headerBytes+p.offset < int(p.lengths[i]) {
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

// Unread reports whether Recv has something to return. A reader that has stopped early learns by it that it must come back.
func (p *Pipe) Unread() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.read != p.arrived || p.err != nil || p.ended
}

// returnCredits posts the buffers that were read again, several at a time. The next message tells the peer. If half of the ring is
// untold, it sends one for that.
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

// handle takes an event of the connection, and reports whether Recv or Send may now get further.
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
		if limit-p.limit > p.sent+p.size()-p.limit { // it has gone back, or counts buffers that we have not filled
			p.fail(errMalformed)
			break
		}
		p.limit, p.lengths[i], p.arrived = limit, uint32(e.Received), p.arrived+1
	}
	return true
}

// End says that the peer has closed its end. The caller has polled the Hub since it learned that.
func (p *Pipe) End() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.ended = true
}

// Check is called at intervals. It fails the pipe, and reports so, if sends have been under way for more than patience intervals
// and none has completed. An adapter's own timeout can be set to minutes.
func (p *Pipe) Check(patience int) (failed bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.stalls++; p.completed != p.checked || p.completed == p.sent {
		p.checked, p.stalls = p.completed, 0
	}
	if p.stalls > patience {
		p.fail(ErrStalled)
	}
	return p.err != nil
}

// CloseWrite implements stream.Pipe. It does nothing: the peer learns of the end by other means, and calls End.
func (p *Pipe) CloseWrite() {}

// Close implements stream.Pipe. To destroy a queue pair can take milliseconds. It is idempotent.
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
