package peernet

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/bug"
)

const (
	maxCalls        = 64 // the limit of concurrent calls to one peer; further calls wait
	defaultCallTime = 30 * time.Second
	maxCallTime     = time.Hour

	pingEvery  = 100 * time.Millisecond // the ping interval while a call is open
	moveAfter  = 600 * time.Millisecond // after this much silence from the peer, try to open another connection
	idleAfter  = 5 * time.Second        // after this much silence, stop probing unless a call is open
	maxBackoff = 500 * time.Millisecond // the longest pause between attempts to connect

	smallResponse = 4 << 10 // a larger response is released at once, and not with the next request
)

// HandlerError is the error that the peer's handler returned.
type HandlerError struct{ Text string }

func (e *HandlerError) Error() string { return e.Text }

// client makes calls to one peer. It keeps one connection, replaces it when it breaks or falls silent, and repeats the open
// requests on the new one. It cancels tasks when the peer is gone.
type client struct {
	tasks *tasks
	route *router
	name  [16]byte
	slots chan struct{}
	wake  chan struct{} // tells use to start pinging, because a call has begun

	mu         sync.Mutex
	calls      map[uint64]*call
	lastID     uint64
	generation uint64
	out        *outbox   // nil without a connection
	asked      time.Time // when the oldest unanswered frame was sent, or zero if there is none
	answered   time.Time // when a byte of a response last arrived
	watched    bool
	problem    error // why the last attempt to connect failed
}

// call is an open call of a client.
type call struct {
	request     frame
	deadline    time.Time
	handlerTime time.Duration // if not 0, it limits the handler further
	answer      chan frame
	repeated    bool // the request was resent, so the server may have it from an earlier connection
}

func newClient(t *tasks, r *router) *client {
	return &client{
		tasks: t, route: r, name: random(), slots: make(chan struct{}, maxCalls), wake: make(chan struct{}, 1), calls: map[uint64]*call{},
	}
}

func (c *client) call(ctx context.Context, method uint16, request []byte, handlerTime time.Duration) ([]byte, error) {
	if len(request) > MaxMessage {
		return nil, fmt.Errorf("a request of %d bytes to %s: the limit is %d", len(request), c.route.address(), MaxMessage)
	}
	limit := maxCallTime
	if _, ok := ctx.Deadline(); !ok {
		limit = defaultCallTime
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	if ctx.Err() != nil || c.tasks.ctx.Err() != nil {
		return nil, c.failure(ctx)
	}
	select {
	case c.slots <- struct{}{}:
		defer func() { <-c.slots }()
	case <-ctx.Done():
		return nil, c.failure(ctx)
	case <-c.tasks.ctx.Done():
		return nil, c.failure(ctx)
	}
	k := &call{request: frame{typ: frameRequest, method: method, body: bytes.Clone(request)}, answer: make(chan frame, 1)}
	k.deadline, _ = ctx.Deadline()
	k.handlerTime = handlerTime
	c.begin(k)
	var f frame
	select {
	case f = <-k.answer:
	case <-ctx.Done():
	case <-c.tasks.ctx.Done():
	}
	if len(k.answer) > 0 { // prefer an answer that arrived before the cancellation or the peer's end
		f = <-k.answer
	}
	c.end(k, f.typ == 0 || len(f.body) > smallResponse)
	switch f.typ {
	case frameResponse:
		return f.body, nil
	case frameFailure:
		return nil, &HandlerError{string(f.body)}
	}
	return nil, c.failure(ctx)
}

func (c *client) failure(ctx context.Context) error {
	if err := context.Cause(c.tasks.ctx); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.problem != nil {
		return fmt.Errorf("no answer from %s: %w (last attempt to connect: %v)", c.route.address(), ctx.Err(), c.problem)
	}
	return fmt.Errorf("no answer from %s: %w", c.route.address(), ctx.Err())
}

func (c *client) begin(k *call) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.lastID++
	k.request.id = c.lastID
	c.calls[c.lastID] = k
	if c.out != nil {
		c.send(k)
	}
}

// send queues a request on the current connection. The caller holds mu.
func (c *client) send(k *call) {
	k.request.timeout = time.Until(k.deadline)
	if k.handlerTime > 0 {
		k.request.timeout = min(k.request.timeout, k.handlerTime)
	}
	c.out.send(k.request)
	if c.asked.IsZero() {
		c.asked = time.Now()
	}
	if !c.watched {
		c.watched = true
		signal(c.wake)
	}
}

// end removes a call and tells the server to forget it, at once if urgent and otherwise with the next request.
func (c *client) end(k *call, urgent bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	id := k.request.id
	delete(c.calls, id)
	if c.out == nil || c.out.withdraw(id) && !k.repeated {
		return
	}
	c.out.hold(frame{typ: frameForget, id: id})
	if urgent {
		signal(c.out.wake)
	}
}

// run keeps a connection open until tasks ends, starting with next if that has a stream.
func (c *client) run(next attempt) {
	ctx := c.tasks.ctx
	var backoff time.Duration
	for {
		if next.stream != nil {
			began := time.Now()
			next = c.use(next)
			if time.Since(began) > maxBackoff {
				backoff = 0
			}
			continue
		}
		if !pause(ctx, backoff) {
			return
		}
		backoff = min(max(2*backoff, 5*time.Millisecond), maxBackoff)
		next = c.connect(ctx, nil)
	}
}

// connect tries to open a connection, and cancels tasks if the peer turns out to be gone.
func (c *client) connect(ctx context.Context, avoid *path) attempt {
	a := c.route.race(ctx, kindCalls, avoid)
	if errors.Is(a.err, device.ErrLost) {
		c.tasks.cancel(fmt.Errorf("lost %s: %w", c.route.address(), a.err))
	}
	if ctx.Err() == nil {
		c.mu.Lock()
		c.problem = a.err
		c.mu.Unlock()
	}
	return a
}

// use carries calls over a connection until it breaks. If the connection falls silent and another can be opened, use returns the new one.
func (c *client) use(current attempt) (next attempt) {
	ctx, cancel := context.WithCancel(c.tasks.ctx)
	out, broken := c.attach(current.stream), make(chan struct{})
	go func() {
		defer bug.Caught()
		defer close(broken)
		c.read(current.stream)
	}()
	var found chan attempt // not nil while another connection is being opened
	defer func() {
		c.mu.Lock()
		c.out = nil
		c.mu.Unlock()
		out.close()
		<-broken
		cancel()
		if found != nil {
			if late := <-found; late.stream != nil {
				abort(late.stream.Conn)
			}
		}
	}()
	var tick <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			return attempt{}
		case <-broken:
			return attempt{}
		case <-c.wake:
			tick = time.After(pingEvery)
		case <-tick:
			silence, watch := c.probe()
			tick = nil
			if watch {
				tick = time.After(pingEvery)
			}
			if watch && silence > moveAfter && found == nil {
				result := make(chan attempt, 1)
				found = result
				go func() {
					defer bug.Caught()
					result <- c.connect(ctx, current.path)
				}()
			}
		case next = <-found:
			found = nil
			if next.stream != nil {
				return next
			}
		}
	}
}

// attach makes s the current connection, and repeats the open requests on it.
func (c *client) attach(s *Stream) *outbox {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.generation++
	c.out, c.asked, c.watched, c.problem = newOutbox(s.Conn), time.Time{}, false, nil
	ids, body := slices.Sorted(maps.Keys(c.calls)), bytes.Clone(c.name[:])
	for _, id := range ids {
		body = binary.LittleEndian.AppendUint64(body, id)
	}
	c.out.send(frame{typ: frameAttach, id: c.generation, body: body})
	for _, id := range ids {
		c.calls[id].repeated = true
		c.send(c.calls[id])
	}
	return c.out
}

// probe pings the peer, unless no call is open and the connection is idle. It returns how long the peer has been silent, and whether to
// probe again.
func (c *client) probe() (silence time.Duration, again bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.watched = len(c.calls) > 0 || time.Since(c.asked) < idleAfter
	if !c.watched {
		return 0, false
	}
	c.out.nudge(framePing)
	if c.asked.IsZero() {
		c.asked = time.Now()
	}
	return time.Since(c.asked), true
}

func (c *client) read(s *Stream) {
	inAnswer := false // a frame other than a pong has begun to arrive
	r := bufio.NewReader(notifyingReader{s.Conn, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.asked, c.problem = time.Time{}, nil
		if inAnswer {
			c.answered = time.Now()
		}
	}})
	for {
		inAnswer = false
		typ, err := r.Peek(1)
		if err != nil {
			return
		}
		inAnswer = typ[0] != framePong
		f, err := readFrame(r)
		if err != nil || f.typ < frameResponse {
			return
		}
		c.mu.Lock()
		if inAnswer {
			c.answered = time.Now()
		}
		if k := c.calls[f.id]; k != nil && inAnswer && len(k.answer) == 0 {
			k.answer <- f
		}
		c.mu.Unlock()
	}
}
