package peernet

import (
	"bufio"
	"context"
	"encoding/binary"
	"fmt"
	"sync"
	"time"
)

// Handler answers a request, and may keep its bytes. It may block. ctx ends at the caller's deadline, when the caller gives up, and when
// the channel closes. The handler must not modify the response after returning it. The text of an error is sent to the caller.
type Handler = func(ctx context.Context, from Address, request []byte) ([]byte, error)

const (
	maxHandlers  = 1024        // the limit of concurrent handlers in a channel
	maxErrorText = 4 << 10     // a handler's error text is truncated to this length
	keepCaller   = time.Minute // the minimum time for which a disconnected client is remembered
	handlerGrace = time.Second // after a channel opens, requests wait this long for their handler to be set
)

// server runs the handlers of a channel.
type server struct {
	tasks  *tasks
	opened time.Time
	slots  chan struct{}

	mu       sync.Mutex
	handlers map[uint16]Handler
	callers  map[[16]byte]*caller
}

// caller is what the server remembers of one client across its connections. server.mu guards it.
type caller struct {
	generation uint64  // the number of its latest connection
	out        *outbox // writes to that connection; nil if it has ended
	calls      map[uint64]*served
	expiry     *time.Timer
}

// served is a call that the client has not forgotten yet.
type served struct {
	deadline time.Time
	cancel   context.CancelFunc
	answer   *frame // nil while the handler runs
}

func newServer(t *tasks) *server {
	return &server{
		tasks: t, opened: time.Now(), slots: make(chan struct{}, maxHandlers),
		handlers: map[uint16]Handler{}, callers: map[[16]byte]*caller{},
	}
}

func (s *server) handle(method uint16, fn Handler) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.handlers[method] = fn
}

// serve reads a client's frames until the connection ends or is replaced.
func (s *server) serve(st *Stream) {
	out := newOutbox(st.Conn)
	defer out.close()
	// A ping may be queued behind a long request, so also send pongs while that request's bytes are arriving.
	var quietSince time.Time
	r := bufio.NewReader(notifyingReader{st.Conn, func() {
		if now := time.Now(); quietSince.IsZero() {
			quietSince = now
		} else if now.Sub(quietSince) > pingEvery {
			quietSince = now
			out.nudge(framePong)
		}
	}})
	f, err := readFrame(r)
	if err != nil || f.typ != frameAttach || len(f.body) < 16 || len(f.body)%8 != 0 {
		return
	}
	_ = st.Conn.SetDeadline(time.Time{})
	name := [16]byte(f.body)
	c := s.attach(name, f.id, f.body[16:], out)
	if c == nil {
		return
	}
	defer s.detach(name, c, out)
	for {
		quietSince = time.Time{}
		f, err = readFrame(r)
		if err != nil || !s.take(c, out, st.Peer, f) {
			return
		}
	}
}

// attach makes out the client's current connection, and forgets the calls whose ids are not in open. It returns nil if the client already
// has a newer connection.
func (s *server) attach(name [16]byte, generation uint64, open []byte, out *outbox) *caller {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.callers[name]
	switch {
	case c == nil:
		c = &caller{calls: map[uint64]*served{}}
		s.callers[name] = c
	case generation <= c.generation:
		return nil
	case c.out != nil:
		expire(c.out.conn)
	default:
		c.expiry.Stop()
	}
	c.generation, c.out = generation, out
	kept := map[uint64]*served{}
	for ; len(open) > 0; open = open[8:] {
		if id := binary.LittleEndian.Uint64(open); c.calls[id] != nil {
			kept[id] = c.calls[id]
			delete(c.calls, id)
		}
	}
	for _, call := range c.calls {
		call.cancel()
	}
	c.calls = kept
	return c
}

// detach records that a client's connection has ended. The client is remembered for as long as it may resend a request.
func (s *server) detach(name [16]byte, c *caller, out *outbox) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c.out != out {
		return
	}
	keep, generation := keepCaller, c.generation
	for _, call := range c.calls {
		keep = max(keep, time.Until(call.deadline))
	}
	c.out, c.expiry = nil, time.AfterFunc(keep, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if c.generation == generation {
			delete(s.callers, name)
		}
	})
}

// forgetAll releases the clients, after all connections have ended.
func (s *server) forgetAll() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.callers {
		if c.expiry != nil {
			c.expiry.Stop()
		}
	}
	clear(s.callers)
}

// take handles one frame from a client, and reports whether to keep the connection.
func (s *server) take(c *caller, out *outbox, from Address, f frame) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch call := c.calls[f.id]; {
	case c.out != out:
		return false
	case f.typ == framePing:
		out.nudge(framePong)
	case f.typ == frameForget:
		if call != nil {
			call.cancel()
			delete(c.calls, f.id)
			out.withdraw(f.id)
		}
	case f.typ != frameRequest:
		return false
	case call != nil:
		if call.answer != nil {
			out.withdraw(f.id)
			out.send(*call.answer)
		}
	case len(c.calls) >= maxCalls:
		return false
	default:
		call = &served{deadline: time.Now().Add(min(f.timeout, maxCallTime))}
		var ctx context.Context
		ctx, call.cancel = context.WithDeadline(s.tasks.ctx, call.deadline)
		c.calls[f.id] = call
		return s.tasks.start(func() { s.answer(ctx, c, call, from, f) })
	}
	return true
}

func (s *server) answer(ctx context.Context, c *caller, call *served, from Address, request frame) {
	defer call.cancel()
	body, err := s.run(ctx, from, request)
	answer := frame{typ: frameResponse, id: request.id, body: body}
	if err != nil {
		if ctx.Err() != nil {
			return // the caller gets its own error: the deadline has passed, or the channel is closing
		}
		text := err.Error()
		answer.typ, answer.body = frameFailure, []byte(text[:min(len(text), maxErrorText)])
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	call.answer = &answer
	if c.out != nil && c.calls[request.id] == call {
		c.out.send(answer)
	}
}

func (s *server) run(ctx context.Context, from Address, request frame) ([]byte, error) {
	fn := s.handler(request.method)
	for fn == nil && time.Since(s.opened) < handlerGrace && pause(ctx, time.Millisecond) {
		fn = s.handler(request.method)
	}
	if fn == nil {
		return nil, fmt.Errorf("the peer does not know method %d: use the same serry version in both processes", request.method)
	}
	select {
	case s.slots <- struct{}{}:
		defer func() { <-s.slots }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	response, err := fn(ctx, from, request.body)
	if err == nil && len(response) > MaxMessage {
		return nil, fmt.Errorf("a response of %d bytes: the limit is %d", len(response), MaxMessage)
	}
	return response, err
}

func (s *server) handler(method uint16) Handler {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.handlers[method]
}
