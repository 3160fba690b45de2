// Package stream is the part that the links over a byte stream share: a link that outlives its connection. Frames are
// numbered, kept until the peer has acknowledged them, and sent again over the next connection; what comes twice is
// dropped. Packages tcp and shm say which socket, and what else the two processes share.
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
	Peer    string // whom errors name
	Sum     bool   // CRC32C over every frame, and none without it accepted
	Backlog int    // bytes that may wait for the connection (default 8 MiB); twice that may wait for acknowledgement
	Wake    func() // called, without a lock, when Send left bytes for Poll to write; nil: nobody asks
	Buffer  []byte // for receiving; it holds two of the largest frames that come (default: made when it is needed)
	Inline  int    // a larger payload lies apart from its header, where it is lent or lands (default and most: 17 KiB)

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
	ackEvery       = 768 << 10 // received bytes that no frame of ours has acknowledged, after which one is sent for that
	pollBudget     = 2 << 20   // received bytes after which Poll returns to its caller
)

// Link implements device.Link. It starts without a connection; Attach gives it one.
type Link struct {
	o Options

	wmu    sync.Mutex // what goes out
	q      queue
	broken bool // the current connection takes no more
	corked bool // the unsent bytes wait for Flush, and not for room in the socket (device.Cork)
	down   error
	final  error
	vec    [maxVector][]byte

	rmu  sync.Mutex // the frame that is being accepted, against Reset
	gen  uint64     // of the connection
	recv uint64     // last sequence delivered; written under rmu

	conn      atomic.Pointer[fd]
	pending   atomic.Bool // bytes wait for Poll to write
	dead      atomic.Bool // final is set
	ackNow    atomic.Uint64
	unacked   atomic.Int64  // bytes accepted since a frame took ackNow along
	peerHas   atomic.Uint64 // its last acknowledgement, which q may not know yet
	delivered atomic.Int64
	attachN   atomic.Int64
	in, out   atomic.Int64

	rd    reader // Poll's own, as is what follows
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

// ErrStale says that a connection was overtaken by another one before it was attached. Nothing is lost by it.
var ErrStale = errors.New("another connection was set up meanwhile")

// Attach makes sock, a connected stream socket that the link owns from here on, the connection. gen is what Reset said
// before the peers told each other what they have; peerHas is the last sequence that the peer has received. After an
// error Err says whether another connection is of any use.
//
// With more sockets, in the same order on both sides, the bytes are striped over all.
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

// AttachPipe is Attach for a connection that is no socket. Fd is of no use then.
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

// Reset gives the connection up and returns the last sequence received, which stays true until an Attach with the same
// generation.
func (l *Link) Reset() (recv, gen uint64) {
	l.wmu.Lock()
	defer l.wmu.Unlock()
	l.cut(errors.New("given up for a new connection"))
	l.rmu.Lock()
	defer l.rmu.Unlock()
	l.gen++
	return l.recv, l.gen
}

// cut drops the connection; wmu is held.
func (l *Link) cut(why error) {
	if c := l.conn.Swap(nil); c != nil {
		c.close()
		l.down = why
	}
}

// Down says why there is no connection; nil: there is one.
func (l *Link) Down() error {
	if l.conn.Load() != nil {
		return nil // without waiting for who writes
	}
	l.wmu.Lock()
	defer l.wmu.Unlock()
	if l.conn.Load() != nil {
		return nil
	}
	return l.down
}

// Err is the final error of the link, nil while it can go on.
func (l *Link) Err() error { return l.finalError() }

// Fail ends the link for good: err wraps device.ErrLost or device.ErrClosed.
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

// SendHeader is Send for a header that is the caller's own copy.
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
		c.keep() // while the peer reads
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
	l.q.ack(l.peerHas.Load()) // the Poll that gave the lender its answer may not have ended
	for _, c := range l.q.chunks {
		if c.loan == loan {
			c.keep()
		}
	}
}

// Beat sends a frame of the link's own if nothing waits, and says so: a heartbeat, or an acknowledgement.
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

// flush writes what the kernel takes; wmu is held.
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
				// The receiving side finds out, after it has read what still came.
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

// CloseWrite tells the peer that nothing more comes over this connection; false: there is none.
func (l *Link) CloseWrite() bool {
	l.wmu.Lock()
	defer l.wmu.Unlock()
	c := l.conn.Load()
	if c != nil {
		c.closeWrite()
	}
	return c != nil
}

// Streams is the number of sockets of the connection.
func (l *Link) Streams() int {
	if c := l.conn.Load(); c != nil {
		return len(c.socks)
	}
	return 0
}

// Delivered is about how many bytes the peer has acknowledged.
func (l *Link) Delivered() int64 { return l.delivered.Load() }

// Pending says whether bytes wait for the kernel to take them.
func (l *Link) Pending() bool { return l.pending.Load() }

// Fd implements device.Link; any goroutine may call it.
func (l *Link) Fd() (int, bool) {
	c := l.conn.Load()
	if c == nil {
		return -1, false
	}
	return c.n, l.pending.Load()
}

// WithFd calls fn with the descriptor, which stays open meanwhile; false: there is none.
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

// Poll implements device.Link. A lost connection is no error: Down tells.
func (l *Link) Poll(fn func(*device.Frame)) (int, error) { return l.poll(fn, pollBudget) }

// PollBriefly is Poll that returns after about one frame of the largest size, so that its caller finds that in the cache.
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
			break // all there was, or the end, which the next call sees
		}
	}
	c.done()
	if ack > 0 || why != nil {
		l.wmu.Lock()
		if l.final == nil && l.conn.Load() == c { // else somebody has replaced the connection meanwhile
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
	// What waits to be written acknowledges what had come when it was put there. So this is owed until nothing waits, or two
	// links that are full of what the other has not acknowledged stand still.
	if l.unacked.Load() >= ackEvery && why == nil {
		l.Beat(wire.KindAck, 0)
	}
	return got, l.finalError()
}

// accept decides about one frame: it is new, it came twice, or the stream is broken.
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

// Bytes is what was received and sent over all connections, headers included.
func (l *Link) Bytes() (in, out int64) { return l.in.Load(), l.out.Load() }

// Attached says how many connections there have been.
func (l *Link) Attached() int { return int(l.attachN.Load()) }
