package sim

import (
	"errors"
	"slices"
	"time"

	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/transport/rdmapipe"
)

// In a world with RDMA, a link between hosts moves to a rail soon after it has got a TCP connection. It then runs on an rdmapipe.Pipe,
// whose messages travel through a conn with a length prefix. The rings are small, so that credits run out.
const (
	ringBuffers = 8
	bufferBytes = 1024
)

var errRail = errors.New("transport retry counter exceeded")

// seekRail soon replaces a link's new TCP connection by a rail, unless the connection has failed by then.
func (w *World) seekRail(c *conn) {
	a, b := c.ends[0], c.ends[1]
	if !w.oneSided.hardware || a.p.host == b.p.host {
		return
	}
	w.after(w.between(0, 10*time.Millisecond), func() {
		if c.over || c.dirs[0].closed || c.dirs[1].closed || !w.open(a.p, b.p) {
			return
		}
		c.over = true // the bytes in flight are lost
		w.count(OnRail)
		w.connect(a, b, true)
	})
}

// railEnd is one end of a connection on a rail, as an rdma.MessageQueue with one rdma.MessageConn.
type railEnd struct {
	pipe
	send, receive         [][]byte
	sent, arrived, posted int
	events                []rdma.MessageEvent
}

// railPipe wraps a Pipe as mesh does: it polls the hub, and learns from the socket that the connection has ended.
type railPipe struct {
	*rdmapipe.Pipe
	hub *rdmapipe.Hub
	end *railEnd
}

func (w *World) newRailPipe(q pipe) railPipe {
	all := slices.Collect(slices.Chunk(w.pool.take(2*ringBuffers*bufferBytes, true), bufferBytes))
	e := &railEnd{pipe: q, send: all[:ringBuffers], receive: all[ringBuffers:], posted: ringBuffers}
	hub := rdmapipe.NewHub(railQueue{e})
	p, _ := hub.NewPipe(0)
	q.c.rails[q.side] = e
	return railPipe{p, hub, e}
}

func (p railPipe) Send(b []byte) (int, error) {
	p.hub.Poll()
	return p.Pipe.Send(b)
}

func (p railPipe) Recv(b []byte) (int, error) {
	p.hub.Poll()
	if c, d := p.end.c, &p.end.c.dirs[1-p.end.side]; c.over || d.eof && len(d.fly) == 0 {
		p.End()
	}
	return p.Pipe.Recv(b)
}

// railQueue is the rdma.MessageQueue of one railEnd.
type railQueue struct{ *railEnd }

func (q railQueue) NewConn(uint32) (rdma.MessageConn, error) { return q.railEnd, nil }
func (railQueue) Arm() error                                 { return nil }
func (railQueue) Acknowledge() bool                          { return false }
func (railQueue) Fd() int                                    { return -1 }
func (railQueue) Close()                                     {}

// Poll copies the messages that have completely arrived into receive buffers.
func (q railQueue) Poll(events []rdma.MessageEvent) (int, error) {
	for d := &q.c.dirs[1-q.side]; d.here-d.read >= 2; d.reuse() {
		b := d.buf[d.read:d.here]
		n := int(le.Uint16(b))
		if len(b) < 2+n {
			break
		}
		if q.arrived == q.posted {
			q.c.w.violate("P4", "%v has got a message for which it has posted no buffer", q.c.ends[q.side].p)
		}
		copy(q.receive[q.arrived%ringBuffers], b[2:2+n])
		d.read, q.arrived = d.read+2+n, q.arrived+1
		q.add(rdma.MessageEvent{Received: n})
	}
	n := copy(events, q.events)
	q.events = slices.Delete(q.events, 0, n)
	return n, nil
}

func (e *railEnd) add(event rdma.MessageEvent) {
	event.Conn = 1 // each hub has only this connection
	e.events = append(e.events, event)
}

// report queues an event, and wakes the end's process.
func (e *railEnd) report(event rdma.MessageEvent) {
	if !e.c.over {
		e.add(event)
		e.c.ends[e.side].touch()
	}
}

func (*railEnd) Address() []byte                     { return nil }
func (*railEnd) Connect([]byte) error                { return nil }
func (e *railEnd) Buffers() (send, receive [][]byte) { return e.send, e.receive }

func (e *railEnd) Repost(n int) error {
	e.posted += n
	return nil
}

func (e *railEnd) Send(lengths []uint32) error {
	c, d, w := e.c, &e.c.dirs[e.side], e.c.w
	from, to := c.ends[e.side].p, c.ends[1-e.side].p
	if c.over || c.railCut || d.closed || from.dead {
		return nil
	}
	for _, n := range lengths {
		d.buf = append(le.AppendUint16(d.buf, uint16(n)), e.send[e.sent%ringBuffers][:n]...)
		e.sent++
	}
	d.last = max(w.now+w.latency(from, to), d.last)
	d.fly = append(d.fly, segment{len(d.buf), d.last})
	w.after(d.last-w.now, d.arrive)
	n := len(lengths)
	w.after(d.last-w.now+w.latency(to, from), func() {
		if to.dead || w.isCut(from.host, to.host) || w.isCut(to.host, from.host) {
			e.timeOut()
		} else {
			e.report(rdma.MessageEvent{Sent: n})
		}
	})
	return nil
}

// timeOut reports a transport error to this end after a short time.
func (e *railEnd) timeOut() {
	w := e.c.w
	w.later(w.between(0, 20*time.Millisecond), func() { e.report(rdma.MessageEvent{Err: errRail}) })
}

// fail breaks a connection. A rail first drops messages silently, and reports the error later.
func (c *conn) fail() {
	if c.rails[0] == nil || c.over {
		c.reset()
		return
	}
	c.railCut = true
	c.w.count(RailFails)
	c.rails[0].timeOut()
	c.rails[1].timeOut()
}
