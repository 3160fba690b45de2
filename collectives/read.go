package collectives

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/transport/regcache"
)

// reader performs the one-sided reads of a group, and tracks their progress. It is owned by the driver.
type reader struct {
	*common
	idleReads    []*read
	completion   [1]device.Completion
	onCompletion func()
	warned       time.Duration
	stall        stall
	failure      error // a permanent GPU error that a read has met
}

// read is one batch of one-sided reads from one peer. It has a queue to itself, so that it can be cancelled alone.
//
// A failed read does not prove that the peer has failed, so it is not reported to the membership protocol. If the peer has revoked the key,
// or its connections were closed here, the operation is about to be repeated or failed, so the read waits for the new version. After any
// other error the read is posted again. That includes a refused connection: the peer may be alive behind a firewall, and then no view
// change will come. Comm.Stalled bounds both waits.
type read struct {
	c        *reader
	from     *peer
	flows    int // the operation reads about as much from so many peers at once
	requests []device.Request
	queue    device.Queue       // set while the read is posted
	held     []*regcache.Region // the registrations of the destinations that lie in the arena; held while the read is posted
	state    readState
	retryAt  time.Duration
	bytes    int   // the read's total size; set while it is posted
	err      error // the error of the last attempt

	copies peerCopies
}

type readState uint8

const (
	readDue readState = iota // the read must be posted, at retryAt at the earliest
	readPosted
	readQueued // its copies are queued on a GPU executor (gpuread.go)
	readComplete
	readRefused
)

const (
	retryAfter = 10 * time.Millisecond
	warnEvery  = 10 * time.Second
)

// newRead returns a read without requests. The first call of done posts it.
func (rd *reader) newRead(o *Op, from *peer) *read {
	flows := o.flows(from)
	if n := len(rd.idleReads); n > 0 {
		r := rd.idleReads[n-1]
		rd.idleReads, r.from, r.flows = rd.idleReads[:n-1], from, flows
		return r
	}
	return &read{c: rd, from: from, flows: flows}
}

// flows returns read.flows, where the call alone tells it. Otherwise it is 1, and the transport goes by the peers that it sees at work.
func (o *Op) flows(from *peer) int {
	switch {
	case o.Kind == Exchange:
		return len(o.Ver.remotes)
	case o.Kind == AllToAll && from.Rank < len(o.OutParts):
		return min(len(o.Ver.remotes), o.Call.out/max(o.OutParts[from.Rank], 1))
	}
	return 1
}

// done advances the read, and reports whether all bytes are in place. If they are not, the read's completion will wake the group's sleeping
// driver.
func (r *read) done() bool {
	if r.state == readQueued {
		r.checkCopies()
	}
	if r.state == readDue {
		r.post()
	}
	if c := r.c; r.state == readPosted && r.queue.Poll(c.completion[:]) > 0 {
		r.releaseQueue()
		r.err = c.completion[0].Err
		switch err := r.err; {
		case err == nil:
			r.state = readComplete
			c.stall.reset()
		case errors.Is(err, device.ErrKey), errors.Is(err, device.ErrClosed):
			r.state = readRefused
			if c.cfg.Log != nil {
				c.cfg.Log.Info("a read has failed; waiting for a new view", "group", fmt.Sprintf("%x", c.cfg.Group), "peer", r.from.Slot, "error", err)
			}
		case errors.Is(err, gpu.ErrSticky):
			r.state, c.failure = readRefused, err
		default:
			if !errors.Is(err, device.ErrLost) { // ErrLost is not logged: usually the peer has died, and the view change reports that
				c.reader.warn(fmt.Sprintf("cannot read from rank %d; retrying", r.from.Slot), err)
			}
			r.state, r.retryAt = readDue, c.mem.Now()+retryAfter
			c.waker.retryWithin(retryAfter)
		}
	}
	if r.state != readComplete {
		r.c.stall.note(r.c.mem.Now(), r.from.Slot, r.err)
	}
	return r.state == readComplete
}

func (r *read) post() {
	c, p := r.c, r.from
	if r.retryAt != 0 && c.mem.Now() < r.retryAt {
		c.waker.retryWithin(retryAfter)
		return
	}
	if p.Remote == nil { // the peer died before this process could connect to it
		r.state, r.err = readRefused, device.ErrLost
		return
	}
	if n := len(p.idleQueues); n > 0 {
		r.queue, p.idleQueues = p.idleQueues[n-1], p.idleQueues[:n-1]
	} else {
		r.queue = p.Remote.NewQueue()
	}
	for i := range r.requests {
		r.bytes += len(r.requests[i].Local)
		r.hold(r.requests[i].Local)
	}
	r.state, c.stall.pending = readPosted, c.stall.pending+r.bytes
	if q, ok := r.queue.(interface{ SetFlows(int) }); ok {
		q.SetFlows(r.flows)
	}
	r.queue.Post(0, r.requests)
	r.queue.Arm(c.onCompletion)
}

// hold registers a destination that lies in the arena, so that an RDMA adapter can write straight into it.
func (r *read) hold(dst []byte) {
	if n := len(r.held); n > 0 && offsetIn(r.held[n-1].Bytes, dst) >= 0 {
		return
	}
	if region := r.c.cfg.Arena.Registered.Hold(dst, regcache.Readers{}); region != nil {
		r.held = append(r.held, region)
	}
}

func (r *read) releaseQueue() {
	for _, region := range r.held {
		r.c.cfg.Arena.Registered.Release(region, false)
	}
	clear(r.held)
	r.held = r.held[:0]
	r.c.stall.pending, r.bytes = r.c.stall.pending-r.bytes, 0
	r.from.idleQueues, r.queue = append(r.from.idleQueues, r.queue), nil
}

// free cancels the unfinished requests, and recycles the read. When it returns, nothing writes to the destinations any more.
func (r *read) free() {
	if r.state == readPosted {
		_ = r.queue.Drain(context.Background()) // the queue holds only reads, and for those Drain neither waits nor fails
		r.releaseQueue()
	} else if r.state == readQueued {
		r.abandonCopies()
	}
	r.c.stall.reset()
	clear(r.requests)
	*r = read{c: r.c, requests: r.requests[:0], held: r.held, copies: peerCopies{views: r.copies.views}}
	r.c.idleReads = append(r.c.idleReads, r)
}

// warn logs a problem that is being retried. It logs at most once in each interval of warnEvery.
func (rd *reader) warn(what string, err error) {
	if now := rd.mem.Now(); rd.cfg.Log != nil && (rd.warned == 0 || now-rd.warned > warnEvery) {
		rd.warned = now
		rd.cfg.Log.Warn(what, "group", fmt.Sprintf("%x", rd.cfg.Group), "error", err)
	}
}
