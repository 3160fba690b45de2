package rdmatest

import (
	"encoding/binary"
	"errors"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/device/rdma"
)

const (
	ringBuffers = 16
	bufferBytes = 4096
)

// messageQueue implements rdma.MessageQueue. Messages arrive during Send, unless a link is cut. Hold and Rate do not affect them.
type messageQueue struct {
	*Adapter
	fd     int
	armed  bool
	events []rdma.MessageEvent
	conns  int
}

// OpenMessages implements rdma.Messenger.
func (a *Adapter) OpenMessages() (rdma.MessageQueue, error) {
	fd, err := host.NewEventfd()
	if err != nil {
		return nil, err
	}
	a.network.mu.Lock()
	defer a.network.mu.Unlock()
	a.usage.Domains++
	return &messageQueue{Adapter: a, fd: fd}, nil
}

func (q *messageQueue) add(e rdma.MessageEvent) {
	q.events = append(q.events, e)
	if q.armed {
		q.armed = false
		_ = host.EventfdSignal(q.fd)
	}
}

func (q *messageQueue) Poll(events []rdma.MessageEvent) (int, error) {
	q.network.mu.Lock()
	defer q.network.mu.Unlock()
	n := copy(events, q.events)
	q.events = slices.Delete(q.events, 0, n)
	return n, nil
}

func (q *messageQueue) Arm() error {
	q.network.mu.Lock()
	defer q.network.mu.Unlock()
	q.armed = true
	return nil
}

func (q *messageQueue) Acknowledge() bool {
	n, _ := host.EventfdDrain(q.fd)
	return n > 0
}

func (q *messageQueue) Fd() int { return q.fd }

func (q *messageQueue) Close() {
	q.network.mu.Lock()
	defer q.network.mu.Unlock()
	if q.conns > 0 {
		panic("rdmatest: a message queue was closed before its connections")
	}
	q.usage.Domains--
	_ = unix.Close(q.fd)
}

// messageConn implements rdma.MessageConn. Its counters count messages.
type messageConn struct {
	q             *messageQueue
	id            uint32
	number, peer  uint64
	send, receive [][]byte

	sent, arrived, posted int
	lost                  *time.Timer // set once a message is lost, after which all are; it reports the error after Timeout
}

func (q *messageQueue) NewConn(id uint32) (rdma.MessageConn, error) {
	n := q.network
	n.mu.Lock()
	defer n.mu.Unlock()
	q.conns++
	if q.conns > rdma.MaxMessageConns {
		panic("rdmatest: a message queue has too many connections")
	}
	n.serial++
	all := slices.Collect(slices.Chunk(make([]byte, 2*ringBuffers*bufferBytes), bufferBytes))
	c := &messageConn{q: q, id: id, number: n.serial, send: all[:ringBuffers], receive: all[ringBuffers:], posted: ringBuffers}
	if n.ends == nil {
		n.ends = map[uint64]*messageConn{}
	}
	n.ends[c.number] = c
	q.usage.Conns++
	return c, nil
}

func (c *messageConn) Address() []byte                   { return binary.LittleEndian.AppendUint64(nil, c.number) }
func (c *messageConn) Buffers() (send, receive [][]byte) { return c.send, c.receive }

func (c *messageConn) Connect(address []byte) error {
	if len(address) != 8 {
		return errors.New("the address is malformed")
	}
	c.q.network.mu.Lock()
	defer c.q.network.mu.Unlock()
	c.peer = binary.LittleEndian.Uint64(address)
	return nil
}

func (c *messageConn) Send(lengths []uint32) error {
	n := c.q.network
	n.mu.Lock()
	defer n.mu.Unlock()
	to := n.ends[c.peer]
	if c.lost == nil && (to == nil || to.peer != c.number || to.q.state.Cut || c.q.state.Cut || to.q.state.Plane != c.q.state.Plane) {
		c.lost = time.AfterFunc(n.Timeout, c.timeOut)
	}
	if c.lost != nil {
		return nil
	}
	for _, length := range lengths {
		if to.arrived == to.posted {
			panic("rdmatest: a message has arrived, and no receive buffer is posted")
		}
		copy(to.receive[to.arrived%ringBuffers], c.send[c.sent%ringBuffers][:length])
		c.sent, to.arrived = c.sent+1, to.arrived+1
		to.q.add(rdma.MessageEvent{Conn: to.id, Received: int(length)})
	}
	c.q.add(rdma.MessageEvent{Conn: c.id, Sent: len(lengths)})
	return nil
}

func (c *messageConn) timeOut() {
	n := c.q.network
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.ends[c.number] == c {
		c.q.add(rdma.MessageEvent{Conn: c.id, Err: errRetries})
	}
}

func (c *messageConn) Repost(n int) error {
	c.q.network.mu.Lock()
	defer c.q.network.mu.Unlock()
	c.posted += n
	if c.posted > c.arrived+ringBuffers {
		panic("rdmatest: the receive queue overflows")
	}
	return nil
}

func (c *messageConn) Close() {
	n := c.q.network
	n.mu.Lock()
	defer n.mu.Unlock()
	if c.lost != nil {
		c.lost.Stop()
	}
	delete(n.ends, c.number)
	c.q.conns--
	c.q.usage.Conns--
}
