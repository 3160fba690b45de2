package mooncake

import (
	"context"
	"sync"
)

// activeBatches tracks every batch from the call that starts it until it can no longer touch local memory, so that Unregister and Close can
// cancel it. It is safe for concurrent use.
type activeBatches struct {
	mu  sync.Mutex
	all map[*Pending]struct{}

	spare []*Pending // ended synchronous batches that were never cancelled, kept for reuse
	watch silenceWatch
}

const maxSpare = 64

// beginSync is like begin, for a batch that only the caller waits for. It copies b, and allocates nothing in a steady state. ctx must be
// the same in every call. The caller must call endSync afterwards.
func (a *activeBatches) beginSync(ctx context.Context, b *Batch, when period) *Pending {
	a.mu.Lock()
	defer a.mu.Unlock()
	var p *Pending
	if n := len(a.spare); n > 0 {
		p, a.spare = a.spare[n-1], a.spare[:n-1]
	} else {
		p = newPending(ctx, new(Batch))
	}
	*p.batch, p.period, p.blocking = *b, when, true
	p.askingAt.Store(0)
	a.add(p)
	a.watch.start(a)
	return p
}

func (a *activeBatches) endSync(p *Pending) {
	a.mu.Lock()
	reusable := p.ctx.Err() == nil && len(a.spare) < maxSpare
	if reusable {
		delete(a.all, p)
		*p.batch = Batch{}
		a.spare = append(a.spare, p)
	}
	a.mu.Unlock()
	if !reusable {
		a.end(p)
	}
}

func newPending(ctx context.Context, b *Batch) *Pending {
	p := &Pending{batch: b, done: make(chan struct{})}
	p.ctx, p.cancel = context.WithCancelCause(ctx)
	return p
}

// begin adds a batch to the set. The caller runs it under Pending.ctx, and then calls end.
func (a *activeBatches) begin(ctx context.Context, b *Batch) *Pending {
	p := newPending(ctx, b)
	a.mu.Lock()
	defer a.mu.Unlock()
	a.add(p)
	return p
}

func (a *activeBatches) add(p *Pending) {
	if a.all == nil {
		a.all = map[*Pending]struct{}{}
	}
	a.all[p] = struct{}{}
}

func (a *activeBatches) end(p *Pending) {
	a.mu.Lock()
	delete(a.all, p)
	p.batch = nil
	a.mu.Unlock()
	p.cancel(nil)
	close(p.done)
}

// stop cancels the batches that match, and waits for their end.
func (a *activeBatches) stop(match func(*Batch) bool) {
	var stopped []*Pending
	a.mu.Lock()
	for p := range a.all {
		if match(p.batch) {
			p.cancel(nil)
			stopped = append(stopped, p)
		}
	}
	a.mu.Unlock()
	for _, p := range stopped {
		<-p.done
	}
}
