package session

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/rpc"
)

const (
	// A call polls for its answer for pollTime, and for longer if it has many keys.
	pollTime    = 200 * time.Microsecond
	pollPerByte = 32 * time.Nanosecond
	maxPollTime = time.Millisecond
	// answerTime is how long after a call's deadline its answer may come. The master itself waits until the deadline.
	answerTime   = time.Second
	maxIdleCalls = 16
)

// Call is a connection to the master with the buffers of one request and its response.
type Call struct {
	Out codec.Encoder // the caller appends the arguments
	In  codec.Decoder // the results, after Do

	session *Session
	conn    *rpc.Conn
	ctx     context.Context
	limit   time.Time // the connection's deadline
	broken  bool

	noPoll bool // sleep at once instead of polling for the response
}

// callPool holds the connections of a session, so that calls can reuse idle ones and the end of the session can close all.
type callPool struct {
	mu     sync.Mutex
	idle   []*Call
	all    map[*Call]bool
	closed bool
}

func (p *callPool) take() *Call {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := len(p.idle)
	if n == 0 {
		return nil
	}
	c := p.idle[n-1]
	p.idle = p.idle[:n-1]
	return c
}

func (p *callPool) add(c *Call) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.all == nil {
		p.all = map[*Call]bool{}
	}
	p.all[c] = true
	if p.closed {
		_ = c.conn.Close()
	}
}

func (p *callPool) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c := range p.all {
		_ = c.conn.Close()
	}
	for _, c := range p.idle {
		c.conn.Free()
	}
	p.idle, p.closed = nil, true
}

// NewCall starts a request. The caller must call Close.
func (s *Session) NewCall(ctx context.Context, deadline time.Time) (*Call, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	c := s.calls.take()
	if c == nil {
		dialling, cancel := context.WithDeadline(ctx, deadline)
		defer cancel()
		conn, err := s.Open(dialling, protocol.StreamCalls)
		if err != nil {
			return nil, err
		}
		c = &Call{session: s, conn: conn}
		s.calls.add(c)
	}
	c.start(ctx, deadline)
	return c, nil
}

func (c *Call) start(ctx context.Context, deadline time.Time) {
	// Setting a deadline can wake a thread, so keep the current one if it is close enough.
	if late := c.limit.Sub(deadline); late < answerTime/2 || late > answerTime {
		c.limit = deadline.Add(answerTime)
		_ = c.conn.SetDeadline(c.limit)
	}
	c.ctx = ctx
	rpc.Start(&c.Out)
	c.session.holds.encodeHeader(&c.Out, protocol.Header{Session: c.session.id, Timeout: time.Until(deadline)})
}

// Close ends the call. Its results are no longer valid.
func (c *Call) Close() {
	p := &c.session.calls
	p.mu.Lock()
	defer p.mu.Unlock()
	c.ctx = nil
	if !c.broken && !p.closed && len(p.idle) < maxIdleCalls {
		p.idle = append(p.idle, c)
		return
	}
	delete(p.all, c)
	c.conn.Free()
}

// Do sends the request and waits for the response.
func (c *Call) Do(method protocol.Method) error {
	if err := c.conn.WriteFrame(uint8(method), c.Out); err != nil {
		return c.fail(err)
	}
	kind, body, err := c.receive()
	if err != nil {
		changes := method == protocol.Commit || method == protocol.Remove || method == protocol.RemoveMatching
		err = c.fail(err)
		if !c.conn.Withdraw() && changes {
			err = fmt.Errorf("%w; %w", err, protocol.ErrUncertain)
		}
		return err
	}
	c.In = codec.Decoder{Rest: body}
	switch status := protocol.Status(kind); status {
	case protocol.OK:
		return nil
	case protocol.Expired:
		c.session.end(protocol.ErrExpired)
		return fmt.Errorf("%w: %w", protocol.ErrUnavailable, protocol.ErrExpired)
	case protocol.Uncertain:
		return errors.Join(&protocol.RemoteError{Status: status, Text: string(body)}, protocol.ErrUnavailable)
	default:
		return &protocol.RemoteError{Status: status, Text: string(body)}
	}
}

func (c *Call) receive() (kind uint8, body []byte, err error) {
	if !c.noPoll {
		if c.conn.Poll(min(pollTime+time.Duration(len(c.Out))*pollPerByte, maxPollTime)) {
			return c.conn.ReadFrame()
		}
		// After Go's network poller has woken a caller that came from C, no thread is left in the poller. An owner in this process
		// would then not receive the master's commands while the next call spins. Starting any goroutine wakes a thread that polls.
		defer func() { go func() { defer bug.Caught() }() }()
	}
	if c.ctx.Done() != nil {
		ctx, conn := c.ctx, c.conn
		stop := context.AfterFunc(ctx, func() {
			if ctx.Err() == context.Canceled {
				_ = conn.Close()
			}
		})
		defer func() { c.broken = !stop() || c.broken }()
	}
	return c.conn.ReadFrame()
}

func (c *Call) fail(err error) error {
	c.broken = true
	switch {
	case errors.Is(err, protocol.ErrInvalid):
		return err
	case c.ctx.Err() == context.Canceled:
		return c.ctx.Err()
	case c.ctx.Err() != nil:
		err = c.ctx.Err()
	case c.session.ctx.Err() != nil:
		err = context.Cause(c.session.ctx)
	}
	return fmt.Errorf("%w at %s: %w", protocol.ErrUnavailable, c.session.leader.Address, err)
}

// Complete returns an error unless the results were well-formed and have all been read.
func (c *Call) Complete() error {
	if c.In.Complete() {
		return nil
	}
	c.broken = true
	return fmt.Errorf("%w: its answer is malformed", protocol.ErrVersion)
}

func (c *Call) query(method protocol.Method, q *protocol.Query) (a protocol.Answer, err error) {
	protocol.EncodeValue(&c.Out, q)
	if err := c.Do(method); err != nil {
		return a, err
	}
	protocol.DecodeValue(&c.In, &a)
	return a, c.Complete()
}
