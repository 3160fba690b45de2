package p2p

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/pg/internal/errs"
	"github.com/serry-project/serry/pg/internal/flight"
	"github.com/serry-project/serry/pg/internal/telemetry"
)

// Call is a send or a receive in progress. Mailbox.mu guards the fields that change while it waits. While transmitting is set, the
// goroutine that transmits it owns off, frame and loan.
type Call struct {
	p        *Mailbox
	key      // the other rank (or Anybody) and the tag
	data     []byte
	limit    time.Duration
	opts     Options
	deadline atomic.Int64 // when the timeout expires; 0: it has not started yet
	op       ops.Op
	begin    time.Duration
	trace    telemetry.Local
	owner    Owner         // set by Start; nil with Run
	waited   bool          // a caller is blocked on wake
	wake     chan struct{} // signalled when the call has finished, or when a send may transmit
	timer    *time.Timer   // enforces the deadline if no caller is waiting
	ended    chan struct{} // closed when the call finishes; nil until Wait needs it
	waitSeq  uint64        // identifies the call's wait in the wait-for graph; 0: it is not waiting
	blocked  int           // the number of callers that wait for the call

	finished bool
	from     int
	err      error

	device *gpu.Device // the GPU that holds data; nil if data is host memory
	mark   gpu.Mark    // the point in the caller's stream after which data may be used

	// These fields are used only by a send.
	dst           collectives.Member
	reportedEpoch uint64       // the value of Mailbox.reportedEpoch when the call was issued
	transmitting  bool         // this is the one send that may write to the receiver's link now
	stop          error        // set by Cancel; a transmitting send checks it between frames
	off           int          // bytes sent
	frame         device.Frame // the frame for the next part
	loan          device.Loan  // lets the link read data directly while the send transmits

	reference [referenceBytes]byte // sent in place of the data if that is in GPU memory (lend.go)

	// These fields are used only by a receive.
	order   uint64
	msg     *message // the matched message
	copying bool     // the receive's caller is copying buffered data without holding the lock

	fetching bool // a goroutine is fetching the message into data, and will then end the call
}

// NewCall prepares a send or a receive, which the caller must then Run or Start. It fails if the rank is invalid or the group is closed.
func (p *Mailbox) NewCall(op ops.Op, data []byte, rank int, tag uint32) (*Call, error) {
	if size := p.group.Size(); (rank < 0 || rank >= size || rank == p.cfg.Rank) && (rank != Anybody || op == ops.Send || size == 1) {
		what := "send to"
		if op == ops.Recv {
			what = "receive from"
		}
		return nil, fmt.Errorf("serry: cannot %s group rank %d: this is rank %d of %d", what, rank, p.cfg.Rank, size)
	}
	if err := p.group.Closed(); err != nil {
		return nil, err
	}
	p.mu.Lock()
	var c *Call
	if n := len(p.freeCalls); n > 0 {
		c, p.freeCalls = p.freeCalls[n-1], p.freeCalls[:n-1]
	} else {
		c = &Call{wake: make(chan struct{}, 1)}
	}
	known := p.reportedEpoch
	p.mu.Unlock()
	*c = Call{p: p, op: op, begin: p.proc.Now(), reportedEpoch: known, key: key{rank, tag}, data: data,
		limit: p.cfg.Timeout, wake: c.wake, from: Anybody}
	in, out, peer := len(data), 0, rank
	if op == ops.Recv {
		in, out = out, in
	}
	if rank == Anybody {
		peer = p.cfg.Rank // the flight recorder shows this as a receive from our own rank, which cannot otherwise occur
	}
	c.trace = p.observer.Began(flight.Call{Seq: uint64(tag), Op: op, Peer: peer, In: in, Out: out}, c.begin)
	c.countFrom(c.begin)
	return c, nil
}

// Run performs the call on the calling goroutine. For a receive it returns the sender. The caller must not use the Call afterwards, because
// it is recycled.
func (c *Call) Run(ctx context.Context) (from int, err error) {
	p := c.p
	if err := c.prepare(); err != nil {
		return Anybody, p.finishBlocking(c, err)
	}
	c.waited = true
	p.mu.Lock()
	if c.op == ops.Send {
		p.enqueueSend(c)
		p.mu.Unlock()
		c.await(ctx)
		if c.transmitting {
			p.finishSend(c, c.transmit(ctx, true))
		}
	} else {
		p.startReceive(c, true)
		p.mu.Unlock()
		c.pollLinks(ctx)
		c.await(ctx)
	}
	from = c.from
	return from, p.finishBlocking(c, c.err)
}

// Start performs as much of the call as it can without waiting. owner.Finish is called when the call ends, possibly before Start returns.
func (c *Call) Start(opts Options, owner Owner) {
	p := c.p
	c.apply(opts)
	c.owner = owner
	err := c.prepare()
	p.mu.Lock()
	switch {
	case err != nil:
		p.end(c, Anybody, err)
	case c.op == ops.Send:
		c.waited = true // pretend that a caller waits, so that no goroutine is started; this one transmits as much as the link has room for
		p.enqueueSend(c)
		c.waited = false
	default:
		p.startReceive(c, true)
	}
	c.armTimer()
	turn := c.transmitting
	p.mu.Unlock()
	if !turn {
		return
	}
	if err := c.transmit(context.Background(), false); err != errWouldBlock {
		p.finishSend(c, err)
	} else {
		go c.push()
	}
}

// Cancel ends a started call that still waits. A send that has begun goes on as long as the link has room.
func (c *Call) Cancel(why error) {
	c.p.mu.Lock()
	defer c.p.mu.Unlock()
	c.stop = why
	c.p.abort(c, why)
}

// finishBlocking records the end of a call that was run with Run, and recycles it. It returns err.
func (p *Mailbox) finishBlocking(c *Call, err error) error {
	p.observer.Ended(c.trace, err)
	c.mark.Release()
	p.mu.Lock()
	p.noteReported(c, err)
	select {
	case <-c.wake:
	default:
	}
	*c = Call{wake: c.wake}
	p.freeCalls = append(p.freeCalls, c)
	p.mu.Unlock()
	return err
}

func (c *Call) String() string {
	switch {
	case c.op == ops.Send:
		return fmt.Sprintf("send to rank %d, tag %d", c.p.cfg.Slots[c.rank], c.tag)
	case c.rank == Anybody:
		return fmt.Sprintf("receive from any rank, tag %d", c.tag)
	}
	return fmt.Sprintf("receive from rank %d, tag %d", c.p.cfg.Slots[c.rank], c.tag)
}

// groupError returns an error if the call may not be issued. That is so if this rank has aborted the group, or if the call has FailOnLoss
// and a loss is pending.
func (c *Call) groupError() error {
	if a := c.p.group.Aborted(); a != nil {
		if _, err := c.p.group.Epoch(); err != nil {
			return err
		}
		return a
	}
	return c.unresumed()
}

// prepare returns an error if the call cannot be issued. For a send, it also looks up the receiving member.
func (c *Call) prepare() error {
	if err := c.groupError(); err != nil || c.op != ops.Send {
		return err
	}
	m, ok := c.p.group.Member(c.rank)
	if !ok {
		return c.p.lostRank(c.rank, "the receiver is no longer active")
	}
	c.dst = m
	return nil
}

// end ends a call. The caller holds p.mu.
func (p *Mailbox) end(c *Call, from int, err error) {
	c.finished, c.from, c.err = true, from, err
	c.mark.Release()
	if c.timer != nil {
		c.timer.Stop()
	}
	if c.owner != nil {
		p.observer.Ended(c.trace, err)
		c.owner.Finish(from, err)
	}
	if c.ended != nil {
		close(c.ended)
		c.ended = nil
	}
	notify(c.wake)
}

// await waits until the call has finished, or a send may transmit. It aborts the call at its deadline, or when ctx ends.
func (c *Call) await(ctx context.Context) {
	p := c.p
	p.mu.Lock()
	defer p.mu.Unlock()
	for !c.finished && !c.transmitting {
		left := c.timeLeft()
		switch {
		case c.fetching:
			ctx, left = context.Background(), 0
		case ctx.Err() != nil:
			p.abort(c, errs.During(c.String(), ctx.Err()))
			continue
		case left <= 0:
			p.abort(c, c.timeoutError())
			continue
		case c.waitSeq == 0:
			c.waitSeq = p.beginWait(ctx, c)
			p.reportLoss()
			continue
		}
		p.mu.Unlock()
		c.p.proc.Await(ctx, left, c.wake)
		p.mu.Lock()
	}
	p.endWait(c, c.waitSeq)
	c.waitSeq = 0
}

// Wait waits for the end of a started call, and returns its error. If ctx ends first, only the waiting ends.
func (c *Call) Wait(ctx context.Context) error {
	p := c.p
	p.mu.Lock()
	defer p.mu.Unlock()
	if !c.finished {
		if c.ended == nil {
			c.ended = make(chan struct{})
		}
		if _, limited := ctx.Deadline(); !limited {
			c.startTimeout()
		}
		ended, edge := c.ended, p.beginWait(ctx, c)
		p.reportLoss()
		p.mu.Unlock()
		p.proc.Await(ctx, 0, ended)
		p.mu.Lock()
		p.endWait(c, edge)
		if !c.finished {
			return errs.During("waiting for "+c.String(), ctx.Err())
		}
	}
	p.noteReported(c, c.err)
	return c.err
}

// abort ends a waiting call with err. It does nothing to a call that is transmitting or fetching. The caller holds p.mu.
func (p *Mailbox) abort(c *Call, err error) {
	if c.finished || c.transmitting || c.fetching {
		return
	}
	if c.op == ops.Send {
		out := &p.flows[c.rank].out
		out.queue = slices.DeleteFunc(out.queue, func(x *Call) bool { return x == c })
		out.unconfirmed = slices.DeleteFunc(out.unconfirmed, func(x *Call) bool { return x == c })
		p.end(c, Anybody, err)
		p.startNextSend(c.rank)
		return
	}
	begun := c.msg != nil
	p.withdraw(c)
	p.end(c, Anybody, err)
	if begun {
		p.review() // another receive may be able to take the message that this one had matched
	}
}
