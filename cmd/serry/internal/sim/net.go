package sim

import (
	"fmt"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device"
	devsim "github.com/serry-project/serry/device/sim"
	"github.com/serry-project/serry/device/stream"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg"
)

// peer is process p's end of its link to process to. It implements pg.Peer.
type peer struct {
	p, to   *proc
	link    *stream.Link
	conn    *conn
	side    int  // this end's index in conn
	gone    bool // p has forgotten the peer
	dead    bool // p's agent was told that the peer died
	silent  bool
	dirty   bool          // the loop must poll the link
	since   time.Duration // since when nothing from the peer can arrive, or -1 if it can
	resumed time.Duration // when the last such gap ended that lasted half the heartbeat limit or more
	watch   uint64        // the number of the current heartbeat timer; earlier timers do nothing
	takes   func(*device.Frame)
	remote  *devsim.Remote // nil until it is asked for

	landings []*device.Landing // the receives that were posted on the link
}

var _ pg.Peer = (*peer)(nil)

func (x *peer) Nonce() mesh.Nonce      { return x.to.nonce }
func (x *peer) Name() string           { return x.to.String() }
func (x *peer) Dead() bool             { return x.dead }
func (x *peer) Silent() bool           { return x.silent }
func (x *peer) Backlog() (int, uint64) { return x.link.Backlog() }
func (x *peer) Forget() {
	x.gone = true
	if x.link != nil {
		x.link.Fail(fmt.Errorf("%w: %v was dropped from the group", device.ErrClosed, x.to))
	}
}

// Arena returns the peer's arena, or nil if the two processes share no memory.
func (x *peer) Arena() []byte {
	if x.p.w.onlyTCP || x.to.host != x.p.host {
		return nil
	}
	return x.to.arena
}

// Board returns the board of a peer on the same host, also in a world whose data travels only over TCP.
func (x *peer) Board() []byte {
	if x.to.host != x.p.host {
		return nil
	}
	return x.to.board
}

// Gathers is an optional method of pg.Peer. It is false in some worlds, as it is for links that Config.Wrap has wrapped.
func (x *peer) Gathers() bool { return x.p.w.Seed%5 != 0 }

// Send implements pg.Peer.
func (x *peer) Send(f *device.Frame) error {
	if x.p.dead {
		return device.ErrClosed
	}
	x.p.w.sending(x, f)
	if x.p.dead {
		return device.ErrClosed
	}
	return x.link.Send(f)
}

// conn is a connection: two directions of bytes.
type conn struct {
	w    *World
	ends [2]*peer
	dirs [2]direction // indexed by the sending side
	over bool

	heldUntil time.Duration // a slow or lossy link holds up bytes until then

	rails   [2]*railEnd // nil for a TCP connection
	railCut bool
}

// direction is one direction of a connection. buf[read:here] has arrived and is unread, and buf[here:] is in flight.
type direction struct {
	buf        []byte
	read, here int       // offsets in buf
	fly        []segment // the bytes in flight
	last       time.Duration
	eof        bool // the sender has closed the connection or died
	full       bool // its sender waits for room
	held       bool // bytes are held at a network cut
	closed     bool
	arrive     func() // delivers the segments that are due
}

// segment is a run of bytes that arrive together.
type segment struct {
	end int // its end, as an offset in buf
	at  time.Duration
}

func (d *direction) bytes() int { return len(d.buf) - d.read }

// reuse moves the unread bytes to the start of buf, once all or many have been read.
func (d *direction) reuse() {
	if n := d.read; n == len(d.buf) || n > 64<<10 {
		d.buf = d.buf[:copy(d.buf, d.buf[n:])]
		d.read, d.here = 0, d.here-n
		for i := range d.fly {
			d.fly[i].end -= n
		}
	}
}

// newConn returns a connection between a and b. It reuses the buffers of an earlier world.
func (w *World) newConn(a, b *peer) *conn {
	pl := w.pool
	if len(pl.conns) == pl.conn {
		c := &conn{}
		for side := range c.dirs {
			c.dirs[side].arrive = func() { c.arrive(side) }
		}
		pl.conns = append(pl.conns, c)
	}
	c := pl.conns[pl.conn]
	pl.conn++
	c.w, c.ends, c.over, c.railCut, c.heldUntil = w, [2]*peer{a, b}, false, false, 0
	for side := range c.dirs {
		d := &c.dirs[side]
		*d = direction{buf: d.buf[:0], fly: d.fly[:0], arrive: d.arrive}
	}
	return c
}

// pipe is one side of a connection, as a link uses it.
type pipe struct {
	c    *conn
	side int
}

// Send implements stream.Pipe.
func (q pipe) Send(b []byte) (int, error) {
	c, d := q.c, &q.c.dirs[q.side]
	if c.over || d.closed || c.ends[q.side].p.dead {
		return 0, unix.ECONNRESET
	}
	w := c.w
	room := w.pipeBytes - d.bytes()
	if room <= 0 {
		d.full = true
		return 0, unix.EAGAIN
	}
	n := min(len(b), room)
	from, to := c.ends[q.side].p, c.ends[1-q.side].p
	d.buf = append(d.buf, b[:n]...)
	at := w.now + w.latency(from, to)
	if held := w.holdUp(from, to, n, d.last-w.now); held > 0 {
		at += held
		c.heldUntil = max(c.heldUntil, at)
	}
	if w.corrupt > 0 && from.host != to.host {
		w.corrupt--
		d.buf[len(d.buf)-1-w.rnd.IntN(n)] ^= 1 << w.rnd.IntN(8)
	}
	d.last = max(at, d.last)
	d.fly = append(d.fly, segment{len(d.buf), d.last})
	w.after(d.last-w.now, d.arrive)
	return n, nil
}

// arrive delivers the bytes that are due, unless the network is cut.
func (c *conn) arrive(side int) {
	w, d := c.w, &c.dirs[side]
	from, to := c.ends[side].p, c.ends[1-side].p
	if c.over {
		return
	}
	if w.isCut(from.host, to.host) {
		d.held = true
		return
	}
	n := 0
	for n < len(d.fly) && d.fly[n].at <= w.now {
		d.here = d.fly[n].end
		n++
	}
	d.fly = slices.Delete(d.fly, 0, n)
	if n > 0 || d.eof {
		c.ends[1-side].touch()
	}
}

// touch makes the process's loop poll the link.
func (x *peer) touch() {
	if !x.dirty {
		x.dirty = true
		x.p.dirty = append(x.p.dirty, x)
	}
	x.p.kick()
}

// Recv implements stream.Pipe.
func (q pipe) Recv(b []byte) (int, error) {
	d := &q.c.dirs[1-q.side]
	n := copy(b, d.buf[d.read:d.here])
	d.read += n
	d.reuse()
	switch {
	case n > 0:
		if d.full && d.bytes() < q.c.w.pipeBytes {
			d.full = false
			q.c.ends[1-q.side].touch()
		}
		return n, nil
	case d.eof && len(d.fly) == 0 || q.c.over:
		return 0, nil
	}
	return 0, unix.EAGAIN
}

// CloseWrite and Close implement stream.Pipe.
func (q pipe) CloseWrite() {
	d := &q.c.dirs[q.side]
	d.closed, d.eof = true, true
	q.c.w.after(0, d.arrive)
}

func (q pipe) Close() {
	q.CloseWrite()
	q.c.w.after(q.c.w.between(0, time.Millisecond), func() { q.c.reset() })
}

// reset breaks a connection. Bytes in flight are lost, and those that have arrived can still be read. Both sides notice.
func (c *conn) reset() {
	if c.over {
		return
	}
	c.over = true
	for side := range c.dirs {
		d := &c.dirs[side]
		d.buf, d.fly, d.eof = d.buf[:d.here], d.fly[:0], true
		c.ends[side].touch()
	}
	c.w.reconnect(c.ends[0], c.ends[1])
}

// connect attaches a new connection to both ends of a link. As in the real handshake, each end learns how much the other has received.
func (w *World) connect(a, b *peer, onRail bool) {
	c := w.newConn(a, b)
	hasA, genA := a.link.Reset()
	hasB, genB := b.link.Reset()
	a.conn, b.conn, a.side, b.side = c, c, 0, 1
	ends := [2]stream.Pipe{pipe{c, 0}, pipe{c, 1}}
	if onRail {
		ends = [2]stream.Pipe{w.newRailPipe(pipe{c, 0}), w.newRailPipe(pipe{c, 1})}
	} else {
		w.seekRail(c)
	}
	_ = a.link.AttachPipe(ends[0], hasB, genA)
	_ = b.link.AttachPipe(ends[1], hasA, genB)
	a.touch()
	b.touch()
}

// open reports whether two processes can connect now.
func (w *World) open(p, q *proc) bool {
	return !p.dead && !q.dead && !p.stopped && !q.stopped && !w.isCut(p.host, q.host) && !w.isCut(q.host, p.host)
}

// reconnect replaces a broken connection as soon as the two processes can reach each other.
func (w *World) reconnect(a, b *peer) {
	w.after(w.between(200*time.Microsecond, 12*time.Millisecond), func() {
		switch {
		case a.p.dead || b.p.dead:
			return
		case a.gone && b.gone:
			return
		case !w.open(a.p, b.p):
			w.reconnect(a, b)
			return
		case a.gone:
			b.refused(a)
			return
		case b.gone:
			a.refused(b)
			return
		case a.link.Err() != nil || b.link.Err() != nil:
			return
		}
		w.count(Replay)
		w.connect(a, b, false)
	})
}

// refused tells the agent that the peer is alive, and has forgotten this process.
func (x *peer) refused(by *peer) {
	x.p.do(func() { x.p.seat.Agent.Refused(x, fmt.Errorf("%v has forgotten this process", by.p)) })
}

// meet links two processes that are not linked yet.
func (w *World) meet(p, q *proc) {
	a, b := w.newPeer(p, q), w.newPeer(q, p)
	p.peers[q.pid], q.peers[p.pid] = a, b
	p.linked, q.linked = append(p.linked, a), append(q.linked, b)
	w.connect(a, b, false)
	p.do(func() { p.seat.Agent.Linked(a) })
	q.do(func() { q.seat.Agent.Linked(b) })
}

func (w *World) newPeer(p, q *proc) *peer {
	x := &peer{p: p, to: q, since: -1}
	x.link = stream.New(stream.Options{
		Caps: device.Caps{Name: "sim", SharesMemory: p.host == q.host}, Peer: "peer", Sum: p.host != q.host, Backlog: 1 << 20,
		Buffer: w.pool.take(w.frameBytes, true), Wake: func() { x.touch() },
		Inline: w.oneSided.inlineBytes, // so that small payloads also take the zero-copy path
	})
	x.takes = x.take
	return x
}

// mute reports whether nothing that p sends can reach q now.
func (w *World) mute(p, q *proc) bool { return p.dead || p.stopped || w.isCut(p.host, q.host) }

// watchAll updates all heartbeat timers, after a fault has begun or ended.
func (w *World) watchAll() {
	w.recordMinorities()
	for _, q := range w.procs {
		if q.dead {
			continue
		}
		for _, x := range q.linked {
			if x.to.host != q.host && !x.gone && !x.dead {
				w.watchOne(x)
			}
		}
	}
}

func (w *World) watchOne(x *peer) {
	switch mute := w.mute(x.to, x.p); {
	case mute && x.since < 0:
		x.since = w.now
		x.arm()
	case !mute && x.since >= 0:
		if w.now-x.since >= heartbeatLimit/2 {
			x.resumed = w.now
		}
		x.since = -1
		x.watch++
		if x.silent {
			n := x.watch
			w.after(w.between(time.Millisecond, 20*time.Millisecond), func() {
				x.p.do(func() {
					if x.watch == n && x.silent && !x.gone {
						x.silent = false
						x.p.seat.Agent.Heard(x)
					}
				})
			})
		}
	}
}

// arm starts the timer that reports the peer as silent after the heartbeat limit. It starts again if the observer itself was stopped
// meanwhile.
func (x *peer) arm() {
	w := x.p.w
	x.watch++
	n := x.watch
	w.after(heartbeatLimit+w.between(0, heartbeatLimit/10), func() {
		if x.watch != n || x.p.dead || x.gone || x.silent || x.dead {
			return
		}
		if x.p.stopped || w.now-x.p.ran < heartbeatLimit {
			x.arm()
			return
		}
		x.p.do(func() {
			if x.watch == n && !x.silent && !x.gone && !x.dead {
				x.silent = true
				x.p.seat.Agent.Silent(x)
			}
		})
	})
}
