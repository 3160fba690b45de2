// Package stream implements a reliable link over a byte stream, which survives the loss of its connection. Frames are numbered, kept until
// the peer has acknowledged them, and resent over the next connection. Duplicates are dropped. Packages tcp and shm configure it for their
// kind of socket.
//
// Programs normally use packages pg and ep instead.
package stream

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/wire"
)

// Options of a Link.
type Options struct {
	Caps    device.Caps
	Peer    string // the peer's name in errors
	Sum     bool   // add a CRC32C to every frame, and reject frames without one
	Backlog int    // the limit of unsent bytes (default 8 MiB); twice as many may be unacknowledged
	Wake    func() // if set, called without a lock when Send leaves bytes for Poll to write
	Buffer  []byte // the receive buffer, for at least two of the largest frames (default: allocated on first use)
	// Inline is the largest payload that is copied into one buffer with its header. A larger one is kept separately, so that it can be lent
	// or received in place. The default and maximum is 17 KiB.
	Inline int

	// Deprecated: ZeroCopy and Log have no effect.
	ZeroCopy ZeroCopy
	Log      *slog.Logger
}

// ZeroCopy has no effect, because a link never uses MSG_ZEROCOPY. It remains for existing programs.
type ZeroCopy uint8

// The values of ZeroCopy.
const (
	ZeroCopyOff ZeroCopy = iota
	ZeroCopyProbe
	ZeroCopyOn
)

const (
	defaultBacklog = device.MaxUnderWay / 2
	ackEvery       = 768 << 10 // send an explicit acknowledgement once this many received bytes are unacknowledged
	pollBudget     = 2 << 20   // Poll returns after receiving this many bytes
)

// Link implements device.Link. It has no connection until Attach is called.
type Link struct {
	o Options

	wmu    sync.Mutex // guards the sending state in this block; lock it before rmu
	q      queue
	broken bool // a write to the current connection has failed
	corked bool // the unsent bytes wait for Flush, and not for room in the socket (device.Cork)
	down   error
	final  error
	vec    [maxVector][]byte

	rmu  sync.Mutex // guards gen and recv, so that Reset cannot run while a frame is being accepted
	gen  uint64     // the generation of the connection, which Reset increments
	recv uint64     // the sequence number of the last frame delivered

	conn      atomic.Pointer[fd]
	pending   atomic.Bool // there are unsent bytes for Poll to write
	dead      atomic.Bool // final is set
	ackNow    atomic.Uint64
	unacked   atomic.Int64  // the bytes received since an outgoing frame last acknowledged ackNow
	peerHas   atomic.Uint64 // the peer's last acknowledgement, which may not have been applied to q yet
	delivered atomic.Int64
	attachN   atomic.Int64
	in, out   atomic.Int64

	rd    reader // only Poll uses this field and those below
	rdGen uint64
	frame device.Frame
}

// New returns a link without a connection.
func New(o Options) *Link {
	if o.Backlog <= 0 {
		o.Backlog = defaultBacklog
	}
	l := &Link{o: o, down: errors.New("not connected yet")}
	l.q.inline, l.q.sum = maxInline, o.Sum
	if o.Inline > 0 {
		l.q.inline = min(o.Inline, maxInline)
	}
	l.rd.inline = l.q.inline
	l.rd.sum, l.rd.buf, l.rd.size = o.Sum, o.Buffer, len(o.Buffer)
	if l.rd.size == 0 {
		l.rd.buf, l.rd.size = nil, bufSize
	}
	return l
}

// ErrStale means that Attach rejected a connection because a newer one has superseded it. No frames are lost.
var ErrStale = errors.New("another connection was set up meanwhile")

// Attach makes sock, a connected stream socket, the link's connection, and takes ownership of it. gen is the generation that Reset returned
// before the two sides exchanged their sequence numbers. peerHas is the last sequence number that the peer has received. After an error,
// Err tells whether the link has failed for good or another connection may be tried.
//
// If more sockets are given, in the same order on both sides, the bytes are striped over all of them.
func (l *Link) Attach(sock int, peerHas, gen uint64, more ...int) (err error) {
	c := &fd{n: sock, socks: append([]int{sock}, more...)}
	for _, sock := range c.socks {
		_ = unix.SetNonblock(sock, true)
	}
	if len(more) > 0 {
		if c.stripes, err = newStripes(c.socks); err != nil {
			c.free()
			return fmt.Errorf("%d streams to %s: %w", len(c.socks), l.o.Peer, err)
		}
		c.n = c.stripes.ep.FD()
	}
	return l.attach(c, peerHas, gen)
}

// AttachPipe is like Attach for a connection that is not a socket. Fd then returns -1.
func (l *Link) AttachPipe(p Pipe, peerHas, gen uint64) error {
	return l.attach(&fd{n: -1, pipe: p}, peerHas, gen)
}

func (l *Link) attach(c *fd, peerHas, gen uint64) error {
	l.wmu.Lock()
	defer l.wmu.Unlock()
	if l.final != nil {
		c.free()
		return l.final
	}
	l.rmu.Lock()
	defer l.rmu.Unlock()
	if gen != l.gen || l.conn.Load() != nil {
		c.free()
		return ErrStale
	}
	if !l.q.rewind(peerHas) {
		c.free()
		l.fail(fmt.Errorf("%w: %s has frames up to %d, but %d to %d are what can be sent", device.ErrLost, l.o.Peer, peerHas, l.q.acked+1, l.q.seq))
		return l.final
	}
	l.attachN.Add(1)
	l.peerHas.Store(peerHas)
	l.broken, l.down = false, nil
	l.conn.Store(c)
	l.flush()
	return nil
}

// Reset drops the connection and starts a new generation. It returns the last sequence number received, which cannot change until Attach is
// called with that generation.
func (l *Link) Reset() (recv, gen uint64) {
	l.wmu.Lock()
	defer l.wmu.Unlock()
	l.cut(errors.New("given up for a new connection"))
	l.rmu.Lock()
	defer l.rmu.Unlock()
	l.gen++
	return l.recv, l.gen
}

// cut drops the connection. The caller holds wmu.
func (l *Link) cut(why error) {
	if c := l.conn.Swap(nil); c != nil {
		c.close()
		l.down = why
	}
}

// Down returns the reason why the link has no connection, or nil if it has one.
func (l *Link) Down() error {
	if l.conn.Load() != nil {
		return nil // the fast path does not wait for a writer that holds wmu
	}
	l.wmu.Lock()
	defer l.wmu.Unlock()
	if l.conn.Load() != nil {
		return nil
	}
	return l.down
}

// Err returns the link's final error, or nil if it is still usable.
func (l *Link) Err() error { return l.finalError() }

// Fail ends the link permanently. err must wrap device.ErrLost or device.ErrClosed.
func (l *Link) Fail(err error) {
	l.wmu.Lock()
	l.fail(err)
	l.wmu.Unlock()
}

func (l *Link) fail(err error) {
	if l.final == nil {
		l.final = err
		l.dead.Store(true)
	}
	l.cut(err)
	l.q.drop()
	l.pending.Store(false)
}

// Send implements device.Link. It understands Frame.Pieces and Frame.Cork.
func (l *Link) Send(f *device.Frame) error {
	if f.Pieces == nil {
		return l.send(f.Header, [][]byte{f.Payload}, f.Loan, f.Cork)
	}
	return l.send(f.Header, f.Pieces, f.Loan, f.Cork)
}

// SendHeader is like Send, but takes the header by value instead of a Frame.
func (l *Link) SendHeader(h wire.Header, payload []byte, loan *device.Loan) error {
	return l.send(h, [][]byte{payload}, loan, nil)
}

func (l *Link) send(h wire.Header, payload [][]byte, loan *device.Loan, cork *device.Cork) error {
	if n := length(payload); n > wire.MaxPayload || int(h.Length) != n {
		return fmt.Errorf("stream: payload of %d bytes, header says %d, at most %d are allowed", n, h.Length, wire.MaxPayload)
	}
	l.wmu.Lock()
	if l.final != nil {
		err := l.final
		l.wmu.Unlock()
		return err
	}
	if h.Kind >= wire.KindData && (l.q.unsent >= l.o.Backlog || l.q.retained >= 2*l.o.Backlog) {
		l.wmu.Unlock()
		return device.ErrFull
	}
	waiting := l.q.unsent > 0 && !l.corked
	c := l.put(h, payload)
	l.corked = cork != nil && !waiting && l.q.unsent < maxWrite
	switch {
	case l.corked:
		cork.Hold(l)
	case loan != nil && loan.More:
		l.pending.Store(true)
	case !waiting:
		l.flush()
	}
	switch {
	case c.tailBytes == 0:
	case loan == nil:
		c.keep() // copy the payload after the write, so that the copy overlaps with the peer's read
	default:
		c.loan = loan
		loan.Borrow(l)
	}
	l.unlockAfterWrite()
	return nil
}

// Flush implements device.Flusher.
func (l *Link) Flush() {
	l.wmu.Lock()
	if !l.corked {
		l.wmu.Unlock()
		return
	}
	l.corked = false
	l.flush()
	l.unlockAfterWrite()
}

// unlockAfterWrite releases wmu, and asks for a Poll if bytes are left that the socket has not taken.
func (l *Link) unlockAfterWrite() {
	wake := l.q.unsent > 0 && !l.corked && l.o.Wake != nil && l.conn.Load() != nil
	l.wmu.Unlock()
	if wake {
		l.o.Wake()
	}
}

func (l *Link) put(h wire.Header, payload [][]byte) *chunk {
	l.unacked.Store(0)
	h.LinkAck = l.ackNow.Load()
	return l.q.add(&h, payload)
}

// Return implements device.Borrower.
func (l *Link) Return(loan *device.Loan) {
	l.wmu.Lock()
	defer l.wmu.Unlock()
	l.q.ack(l.peerHas.Load()) // the Poll that delivered the peer's reply may not have applied its acknowledgement yet
	for _, c := range l.q.chunks {
		if c.loan == loan {
			c.keep()
		}
	}
}

// Beat sends a frame without payload, as a heartbeat or an acknowledgement, and reports whether it did. It sends nothing if there is no
// connection, or if other bytes are waiting to be written.
func (l *Link) Beat(kind wire.Kind, seq uint64) bool {
	l.wmu.Lock()
	defer l.wmu.Unlock()
	if l.final != nil || l.conn.Load() == nil || l.q.unsent > 0 {
		return false
	}
	l.put(wire.Header{Kind: kind, Seq: seq}, nil)
	l.flush()
	return true
}

// flush writes as many unsent bytes as the connection accepts. The caller holds wmu.
func (l *Link) flush() {
	c := l.conn.Load()
	if c == nil || l.broken {
		l.pending.Store(false)
		return
	}
	if _, ok := c.use(); !ok {
		return
	}
	for l.q.unsent > 0 {
		v := l.q.head(l.vec[:0])
		if faultpoint.Enabled && !l.o.Caps.SharesMemory && length(v) > wire.Size {
			v[0] = v[0][:len(v[0])/2]
			if k, err := c.send(v[:1]); err == nil {
				l.q.wrote(k)
				l.out.Add(int64(k))
				faultpoint.Hit(faultpoint.TCPFrameMid)
			}
			v = l.q.head(l.vec[:0])
		}
		k, err := c.send(v)
		clear(v)
		if err != nil {
			if !noRoom(err) {
				// Keep the connection. Poll drops it after reading what the peer has still sent.
				l.broken = true
				c.closeWrite()
			}
			break
		}
		l.q.wrote(k)
		l.out.Add(int64(k))
	}
	c.done()
	l.pending.Store(l.q.unsent > 0 && !l.broken)
}

// CloseWrite tells the peer that nothing more will be sent over this connection. It returns false if there is no connection.
func (l *Link) CloseWrite() bool {
	l.wmu.Lock()
	defer l.wmu.Unlock()
	c := l.conn.Load()
	if c != nil {
		c.closeWrite()
	}
	return c != nil
}

// Streams returns the number of sockets of the connection.
func (l *Link) Streams() int {
	if c := l.conn.Load(); c != nil {
		return len(c.socks)
	}
	return 0
}

// Delivered returns approximately how many bytes the peer has acknowledged.
func (l *Link) Delivered() int64 { return l.delivered.Load() }

// Pending reports whether bytes are waiting to be written to the connection.
func (l *Link) Pending() bool { return l.pending.Load() }

// Fd implements device.Link; any goroutine may call it.
func (l *Link) Fd() (int, bool) {
	c := l.conn.Load()
	if c == nil {
		return -1, false
	}
	return c.n, l.pending.Load()
}

// WithFd calls fn with the descriptor, which stays open during the call. It returns false if there is no connection.
func (l *Link) WithFd(fn func(fd int)) bool {
	c := l.conn.Load()
	if c == nil {
		return false
	}
	n, ok := c.use()
	if ok {
		fn(n)
		c.done()
	}
	return ok
}

// Poll implements device.Link. It returns no error for a lost connection, which Down reports.
func (l *Link) Poll(fn func(*device.Frame)) (int, error) { return l.poll(fn, pollBudget) }

// PollBriefly is like Poll, but returns after about one maximum-size frame, so that the caller can process it while it is in the CPU cache.
func (l *Link) PollBriefly(fn func(*device.Frame)) (int, error) { return l.poll(fn, wire.MaxPayload/2) }

func (l *Link) poll(fn func(*device.Frame), budget int) (int, error) {
	if l.pending.Load() {
		l.wmu.Lock()
		l.flush()
		l.wmu.Unlock()
	}
	l.rmu.Lock()
	gen, c := l.gen, l.conn.Load()
	l.rmu.Unlock()
	if c == nil {
		return 0, l.finalError()
	}
	if _, ok := c.use(); !ok {
		return 0, l.finalError()
	}
	if gen != l.rdGen {
		l.rd.reset()
		l.rdGen = gen
	}
	got, total, why := 0, 0, error(nil)
	var ack uint64
	for total < budget && why == nil {
		k, more, err := l.rd.fill(c.recv)
		if err != nil {
			if err != unix.EAGAIN {
				why = fmt.Errorf("receive: %w", err)
			}
			break
		}
		if k == 0 {
			why = io.EOF
			break
		}
		total += k
		l.in.Add(int64(k))
		for {
			f := &l.frame
			ok, err := l.rd.next(f)
			if err != nil {
				why = err
				break
			}
			if !ok {
				break
			}
			fresh, err := l.accept(f, gen)
			if err != nil {
				why = err
				break
			}
			ack = max(ack, f.LinkAck)
			if fresh && f.Kind != wire.KindAck {
				got++
				fn(f)
			}
			l.rd.done(f)
		}
		if !more {
			break // the socket is drained; if the stream has ended, the next call sees that
		}
	}
	c.done()
	if ack > 0 || why != nil {
		l.wmu.Lock()
		if l.final == nil && l.conn.Load() == c { // otherwise the link has failed, or the connection was replaced meanwhile
			if !l.q.ack(ack) && why == nil {
				why = fmt.Errorf("frame %d is acknowledged, %d is the last that was written", ack, l.q.written())
			}
			l.delivered.Store(l.q.total - int64(l.q.retained))
			if why != nil {
				l.cut(why)
			}
		}
		l.wmu.Unlock()
	}
	// A queued frame acknowledges only what had arrived when it was queued. So keep trying an explicit acknowledgement until Beat can send
	// one. Otherwise both sides could fill up with unacknowledged bytes and deadlock.
	if l.unacked.Load() >= ackEvery && why == nil {
		l.Beat(wire.KindAck, 0)
	}
	return got, l.finalError()
}

// accept checks the sequence number of f. It returns true for a new frame, false for a duplicate, and an error if the stream is broken.
func (l *Link) accept(f *device.Frame, gen uint64) (bool, error) {
	l.rmu.Lock()
	defer l.rmu.Unlock()
	switch {
	case gen != l.gen:
		return false, errors.New("given up")
	case f.LinkSeq == 0 || f.LinkSeq > l.recv+1:
		return false, fmt.Errorf("frame %d follows frame %d", f.LinkSeq, l.recv)
	case f.LinkSeq <= l.recv:
		return false, nil
	}
	l.recv++
	l.ackNow.Store(l.recv)
	l.unacked.Add(wire.Size + int64(f.Length))
	l.peerHas.Store(f.LinkAck)
	return true, nil
}

func (l *Link) finalError() error {
	if !l.dead.Load() {
		return nil
	}
	l.wmu.Lock()
	defer l.wmu.Unlock()
	return l.final
}

// Caps implements device.Link.
func (l *Link) Caps() device.Caps { return l.o.Caps }

// Close implements device.Link.
func (l *Link) Close() error {
	l.Fail(fmt.Errorf("%w: to %s", device.ErrClosed, l.o.Peer))
	return nil
}

// Bytes returns the number of bytes received and sent over all connections, headers included.
func (l *Link) Bytes() (in, out int64) { return l.in.Load(), l.out.Load() }

// Attached returns how many connections the link has had.
func (l *Link) Attached() int { return int(l.attachN.Load()) }
