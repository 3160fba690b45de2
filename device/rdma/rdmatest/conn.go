package rdmatest

import (
	"cmp"
	"encoding/binary"
	"errors"
	"slices"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
)

var errRetries = errors.New("transport retry counter exceeded")

// conn is a queue pair. A goroutine performs its requests.
type conn struct {
	*domain
	id, peer uint64

	queue     []request
	first     int
	completed int // the completed chains that Poll has not returned
	err       error

	work, events, closed chan struct{}
	stopped              chan struct{} // closed to stop the goroutine that performs the requests
	timer                *time.Timer
}

// request is a queued request, with a copy of its inline data.
type request struct {
	rdma.Request
	op     device.Op
	last   bool // it is the last request of its chain
	inline [64]byte
}

func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

func (d *domain) NewConn() (rdma.Conn, error) {
	n := d.network
	n.mu.Lock()
	defer n.mu.Unlock()
	n.serial++
	c := &conn{
		domain: d, id: n.serial, timer: time.NewTimer(time.Hour),
		work: make(chan struct{}, 1), events: make(chan struct{}, 1), closed: make(chan struct{}), stopped: make(chan struct{}),
	}
	if n.conns == nil {
		n.conns = map[uint64]*conn{}
	}
	n.conns[c.id] = c
	d.conns++
	d.usage.Conns++
	go c.run()
	return c, nil
}

func (c *conn) Address() []byte { return binary.LittleEndian.AppendUint64(nil, c.id) }

func (c *conn) Connect(address []byte) error {
	if len(address) != 8 {
		return errors.New("the address is malformed")
	}
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	c.peer = binary.LittleEndian.Uint64(address)
	return c.err
}

func (c *conn) Post(op device.Op, chain []rdma.Request) error {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	switch {
	case c.err != nil:
		return c.err
	case len(chain) == 0 || len(c.queue)-c.first+len(chain) > limits.Requests:
		panic("rdmatest: a chain is empty, or the send queue overflows")
	case c.network.Instant:
		c.complete()
		return nil
	}
	for _, r := range chain {
		if _, mine := c.resolve(r.LocalKey, r.Local, r.Length); c.state.CallsCUDA && !r.Inline && mine != nil && mine.onGPU {
			c.err = errors.New("cannot post a request: Invalid argument")
			signal(c.events)
			return c.err
		}
	}
	c.queue, c.first = slices.Delete(c.queue, 0, c.first), 0
	for i, r := range chain {
		c.queue = append(c.queue, request{Request: r, op: op, last: i == len(chain)-1})
		if r.Inline {
			copy(c.queue[len(c.queue)-1].inline[:r.Length], bytesAt(r.Local, r.Length))
		}
	}
	signal(c.work)
	return nil
}

func (c *conn) Poll() (chains int, err error) {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	chains, c.completed = c.completed, 0
	return chains, c.err
}

func (c *conn) Wait() error {
	c.network.mu.Lock()
	ready := c.completed > 0 || c.err != nil
	c.network.mu.Unlock()
	if !ready {
		select {
		case <-c.events:
		case <-c.closed:
			return device.ErrClosed
		}
	}
	return nil
}

func (c *conn) Close() {
	c.network.mu.Lock()
	defer c.network.mu.Unlock()
	if c.err == device.ErrClosed {
		return
	}
	c.err, c.completed = device.ErrClosed, 0
	if !c.shared() {
		delete(c.network.conns, c.id)
		close(c.stopped)
	}
	c.conns--
	c.usage.Conns--
	close(c.closed)
}

func (c *conn) run() {
	n := c.network
	for {
		n.mu.Lock()
		wait, until := c.step()
		n.mu.Unlock()
		var due <-chan time.Time
		if !until.IsZero() {
			c.timer.Reset(time.Until(until))
			due = c.timer.C
		} else if wait == nil {
			continue
		}
		select {
		case <-wait:
		case <-due:
			n.mu.Lock()
			c.arrive()
			n.mu.Unlock()
		case <-c.stopped:
			return
		}
	}
}

// halted reports whether the connection has stopped performing requests.
func (c *conn) halted() bool { return c.network.conns[c.id] == nil || c.err != nil && !c.shared() }

// target returns the other end, or nil if requests cannot reach it.
func (c *conn) target() *conn {
	if to := c.network.conns[c.peer]; to != nil && to.peer == c.id && !to.halted() && !to.state.Cut && !c.state.Cut && to.state.Plane == c.state.Plane &&
		!c.lost() && !to.lost() {
		return to
	}
	return nil
}

// step performs the next request, or returns the channel or the time that it must wait for.
func (c *conn) step() (wait <-chan struct{}, until time.Time) {
	switch {
	case c.halted():
		return c.stopped, until
	case c.first == len(c.queue):
		return c.work, until
	case c.network.held != nil:
		return c.network.held, until
	case c.target() == nil:
		return nil, time.Now().Add(c.network.Timeout)
	case c.state.Rate > 0:
		if t := time.Now(); t.After(c.busyUntil) {
			c.busyUntil = t
		}
		c.busyUntil = c.busyUntil.Add(time.Duration(float64(c.queue[c.first].Length) / c.state.Rate * 1e9))
		return nil, c.busyUntil
	}
	c.arrive()
	return nil, until
}

// arrive performs the next request, and reports its error or the completion of its chain.
func (c *conn) arrive() {
	if c.halted() {
		return
	}
	r := &c.queue[c.first]
	err := c.perform(r)
	c.first, c.err = c.first+1, cmp.Or(c.err, err)
	if err == nil {
		c.usage.Bytes += int(r.Length)
	}
	switch n := c.network; {
	case c.err != nil:
		signal(c.events)
	case r.last && n.Latency == 0:
		c.complete()
	case r.last:
		time.AfterFunc(n.Latency, func() {
			n.mu.Lock()
			defer n.mu.Unlock()
			c.complete()
		})
	}
}

func (c *conn) complete() {
	if c.err == nil {
		c.completed++
		signal(c.events)
	}
}

func (c *conn) perform(r *request) error {
	to := c.target()
	if to == nil {
		return errRetries
	}
	local, mine := c.resolve(r.LocalKey, r.Local, r.Length)
	if r.Inline {
		local = r.inline[:r.Length]
	} else if mine == nil || r.op == device.Read && !mine.writable {
		return errProtection
	}
	remote, theirs := to.resolve(r.RemoteKey, r.Remote, r.Length)
	switch {
	case theirs == nil || theirs.remote&(device.RemoteRead<<r.op) == 0:
		if !to.shared() {
			to.err = rdma.ErrRefused
		}
		return rdma.ErrRefused
	case c.network.NoData:
	case r.op == device.Read:
		copy(local, remote)
	default:
		copy(remote, local)
	}
	return nil
}
