package mooncake

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/bindings/internal/mooncake/tcpproto"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/transport/region"
	"github.com/serry-project/serry/transfer"
)

// maxPayload caps the size from which a batch's timeout is computed, so that the timeout cannot overflow.
const maxPayload = 1 << 50

// submitTimeout is how long Submit waits for the handshake with a new peer.
const submitTimeout = 10 * time.Second

// Batch moves Sizes[i] bytes between the addresses Local[i] and Remote[i]. The slices have equal lengths. Local memory need not
// be registered, and entries of size 0 are skipped.
type Batch struct {
	Peer                 string
	Op                   device.Op
	Local, Remote, Sizes []uint64
	Notification         *tcpproto.Notification // delivered after the data
	Stream               uintptr                // as in transfer.BatchOptions
}

// period is when a call began, and when it times out.
type period struct{ began, deadline time.Time }

// admit checks the local side of a batch, and returns its period: MC_TRANSFER_TIMEOUT plus 1 ns for each byte.
func (e *Engine) admit(b *Batch) (period, error) {
	if len(b.Sizes) > transfer.MaxBatch {
		return period{}, fmt.Errorf("%w: a batch has at most %d entries, not %d", ErrInvalid, transfer.MaxBatch, len(b.Sizes))
	}
	if n := b.Notification; n != nil && len(n.Name)+len(n.Message) > MaxNotification {
		return period{}, fmt.Errorf("%w: a notification has at most %d bytes, not %d", ErrInvalid, MaxNotification, len(n.Name)+len(n.Message))
	}
	var total uint64
	for i, size := range b.Sizes {
		if _, err := memoryAt(b.Local[i], size); err != nil && size != 0 {
			return period{}, fmt.Errorf("entry %d: %w", i, err)
		}
		total = min(total+size, maxPayload)
	}
	now := time.Now()
	return period{now, now.Add(e.timeout + time.Duration(total))}, nil
}

// Transfer returns nil when all bytes are in their destination. Local memory is never touched after it has returned.
func (e *Engine) Transfer(b *Batch) error {
	when, err := e.admit(b)
	if err != nil {
		return err
	}
	p := e.active.beginSync(e.ctx, b, when)
	defer e.active.endSync(p)
	err = e.run(p)
	if err != nil && errors.Is(context.Cause(p.ctx), errSilent) {
		return fmt.Errorf("%w: %w", context.Cause(p.ctx), err)
	}
	return err
}

// Pending is a batch that runs in the background, or in a blocking call.
type Pending struct {
	period
	batch    *Batch // nil after the batch has ended
	blocking bool
	ctx      context.Context
	cancel   context.CancelCauseFunc
	done     chan struct{}
	err      error

	moving   atomic.Pointer[peer] // set while the batch moves its data
	askingAt atomic.Int64         // otherwise, when it began to ask about its peer, counted from began
}

// Done reports whether the batch has ended.
func (p *Pending) Done() bool {
	select {
	case <-p.done:
		return true
	default:
		return false
	}
}

// Wait waits until the batch has ended, which its timeout guarantees, and returns its error.
func (p *Pending) Wait() error {
	<-p.done
	return p.err
}

// Submit starts a batch, and copies what it needs of b. It waits only for the handshake with a new peer, so that it can fail if
// there is no such peer.
func (e *Engine) Submit(b *Batch) (*Pending, error) {
	when, err := e.admit(b)
	if err == nil && e.peers.cached(b.Peer) == nil {
		_, err = e.refresh(e.ctx, b.Peer, when.began.Add(min(e.timeout, submitTimeout)))
	}
	if err != nil {
		return nil, err
	}
	own := &Batch{b.Peer, b.Op, slices.Clone(b.Local), slices.Clone(b.Remote), slices.Clone(b.Sizes), b.Notification, b.Stream}
	return e.start(own, when, nil, false), nil
}

// start runs a validated batch in the background, once the batches in after have succeeded. With logged, it logs a failure. That is for
// callers who get only a status code.
func (e *Engine) start(b *Batch, when period, after []*Pending, logged bool) *Pending {
	p := e.active.begin(e.ctx, b)
	allowed := time.Until(when.deadline)
	go func() {
		defer bug.Caught()
		defer e.active.end(p)
		defer bug.Returned(&p.err)
		p.err = awaitAll(p.ctx, after)
		if p.err == nil {
			p.period = period{when.began, time.Now().Add(allowed)}
			p.err = e.run(p)
		}
		if p.err != nil && logged {
			e.log.Error("mooncake.engine: a transfer failed", "engine", e.Name(), "peer", b.Peer, "err", p.err)
		}
	}()
	return p
}

func awaitAll(ctx context.Context, batches []*Pending) error {
	for _, p := range batches {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-p.done:
		}
		if p.err != nil {
			return errors.New("another request of the batch has failed, so the notification is not sent")
		}
	}
	return nil
}

func (e *Engine) refresh(ctx context.Context, name string, deadline time.Time) (*peer, error) {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	return e.peers.refresh(ctx, name)
}

// run performs a batch with the cached description of the peer. If that is missing or out of date, it fetches a new one and tries once
// more. checkAge keeps that from reaching memory that was registered after the call began.
func (e *Engine) run(call *Pending) (err error) {
	b := call.batch
	if e.ctx.Err() != nil {
		return transfer.ErrClosed
	}
	var first error
	p := e.peers.cached(b.Peer)
	if p != nil {
		first = e.attempt(call, p)
		if first == nil {
			return nil
		} else if !p.outdated(first) {
			e.peers.replace(b.Peer, nil)
			return first
		}
	}
	call.askingAt.Store(int64(time.Since(call.began)))
	if p, err = e.refresh(call.ctx, b.Peer, call.deadline); err == nil {
		err = e.attempt(call, p)
	}
	if err != nil && errors.Is(first, device.ErrMayLand) && !errors.Is(err, device.ErrMayLand) {
		err = fmt.Errorf("%w; a second attempt failed too: %w", first, err)
	}
	return err
}

// outdated reports whether an error may mean only that the peer has restarted or has registered other buffers.
func (p *peer) outdated(err error) bool {
	switch {
	case errors.Is(err, ErrNotRegistered):
		return true
	case p.native != nil:
		return errors.Is(err, transfer.ErrPeerLost) || errors.Is(err, transfer.ErrKey) && !errors.Is(err, transfer.ErrMayLand)
	}
	return !errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, context.Canceled)
}

var requestPool = sync.Pool{New: func() any { return new([]transfer.Request) }}

func (e *Engine) attempt(call *Pending, p *peer) error {
	b := call.batch
	pooled := requestPool.Get().(*[]transfer.Request)
	requests := slices.Grow((*pooled)[:0], len(b.Sizes))
	defer func() {
		clear(requests)
		*pooled = requests
		requestPool.Put(pooled)
	}()
	for i, size := range b.Sizes {
		if size == 0 {
			continue
		}
		remote, err := p.buffers.find(b.Remote[i], size)
		if err != nil {
			return fmt.Errorf("entry %d, at the peer: %w", i, err)
		}
		r := transfer.Request{Op: b.Op, Key: remote.key, Offset: b.Remote[i] - remote.addr}
		r.Local, _ = memoryAt(b.Local[i], size)
		if p.foreign != nil {
			r.Offset = b.Remote[i]
		}
		requests = append(requests, r)
	}
	if p.native != nil && p.listed.After(call.began) {
		if err := checkAge(call, p.native, requests); err != nil {
			return err
		}
	}
	call.moving.Store(p)
	defer call.moving.Store(nil)
	if p.foreign != nil {
		return e.toMooncake(call.ctx, p, b, requests, call.deadline)
	}
	return toSerry(call.ctx, p.native, b, requests, call.deadline)
}

func toSerry(ctx context.Context, p *transfer.Peer, b *Batch, requests []transfer.Request, deadline time.Time) error {
	o := transfer.BatchOptions{Timeout: max(time.Until(deadline), 1), UnregisteredLocal: true, Stream: b.Stream}
	if b.Notification != nil {
		o.Notification = encodeNotification(b.Notification)
	}
	return p.Transfer(ctx, requests, o)
}

// toMooncake performs a batch with a Mooncake peer. The Offset of each request is an absolute address in the peer.
func (e *Engine) toMooncake(ctx context.Context, p *peer, b *Batch, requests []transfer.Request, deadline time.Time) error {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	ranges := make([]tcpproto.Request, len(requests))
	var first *gpu.Device
	for i, r := range requests {
		d, err := region.Find(r.Local, b.Op == device.Read)
		if err != nil {
			return fmt.Errorf("%w: the %d bytes of local memory of a request: %w", ErrInvalid, len(r.Local), err)
		}
		ranges[i], first = tcpproto.Request{Addr: r.Offset, Local: r.Local, GPU: d}, cmp.Or(first, d)
	}
	if err := awaitStream(ctx, first, b.Stream); err != nil {
		return err
	}
	if err := p.foreign.Transfer(ctx, b.Op, ranges); err != nil || b.Notification == nil {
		return err
	}
	return tcpproto.Notify(ctx, p.addr, *b.Notification)
}

func awaitStream(ctx context.Context, d *gpu.Device, stream uintptr) error {
	if stream == 0 {
		return nil
	}
	if d == nil {
		return fmt.Errorf("%w: the batch has a CUDA stream, and no local memory on a GPU", ErrInvalid)
	}
	before, err := d.Mark(stream)
	if err != nil {
		return err
	}
	defer before.Release()
	return before.Wait(ctx, math.MaxInt64) // ctx has the batch's deadline
}

// FirstBuffer returns the address of the buffer that a peer has registered first, or 0 if it has none.
func (e *Engine) FirstBuffer(name string) (uint64, error) {
	p, err := e.refresh(e.ctx, name, time.Now().Add(e.timeout))
	if err != nil {
		return 0, err
	}
	return p.first, nil
}

// Probe checks that a peer answers.
func (e *Engine) Probe(name string) error {
	deadline := time.Now().Add(minTimeout)
	p, err := e.refresh(e.ctx, name, deadline)
	if err != nil || p.foreign == nil {
		return err
	}
	ctx, cancel := context.WithDeadline(e.ctx, deadline)
	defer cancel()
	return tcpproto.Probe(ctx, p.addr)
}
