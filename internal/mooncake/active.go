package mooncake

import (
	"context"
	"sync"
)

// activeBatches holds the batches that may still touch local memory, from the call that starts them on.
type activeBatches struct {
	mu  sync.Mutex
	all map[*Pending]struct{}
}

// begin lists a batch. The caller runs it under the returned context, and then calls end.
func (a *activeBatches) begin(ctx context.Context, b *Batch) (context.Context, *Pending) {
	p := &Pending{batch: b, done: make(chan struct{})}
	ctx, p.cancel = context.WithCancel(ctx)
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.all == nil {
		a.all = map[*Pending]struct{}{}
	}
	a.all[p] = struct{}{}
	return ctx, p
}

func (a *activeBatches) end(p *Pending) {
	a.mu.Lock()
	delete(a.all, p)
	p.batch = nil
	a.mu.Unlock()
	p.cancel()
	close(p.done)
}

// stop cancels the batches that match, and waits for their end.
func (a *activeBatches) stop(match func(*Batch) bool) {
	var stopped []*Pending
	a.mu.Lock()
	for p := range a.all {
		if match(p.batch) {
			p.cancel()
			stopped = append(stopped, p)
		}
	}
	a.mu.Unlock()
	for _, p := range stopped {
		<-p.done
	}
}
