package transfer

import (
	"context"
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/transport/engineport"
)

// BatchOptions modify one batch.
type BatchOptions struct {
	// Timeout cancels the batch if it has not completed in this time. The default is derived from Config.Timeout.
	Timeout time.Duration
	// Notification, if not nil, is delivered to the peer only after all data has arrived. The batch completes when the peer has received
	// it.
	Notification []byte
	// UnregisteredLocal allows local memory that is not registered. Each such request costs system calls that check it.
	UnregisteredLocal bool
	// Stream, if not 0, is a CUDA stream of the GPU that holds the local memory, or DefaultStream. The batch starts after the work that is
	// already enqueued on it. Transfer also accepts a stream from cuda.WithStream. Without a stream, the GPU must have finished with the
	// memory.
	Stream uintptr
}

// Transfer runs a batch and waits for it. The requests are not ordered, so their destinations should not overlap. The batch is canceled
// when ctx is done. After an error the contents of the destinations are unspecified.
func (p *Peer) Transfer(ctx context.Context, requests []Request, o BatchOptions) error {
	return p.transfer(ctx, requests, o, engineport.Patience{})
}

// transfer is Transfer. With a patience, the batch also times out when its peer is silent.
func (p *Peer) transfer(ctx context.Context, requests []Request, o BatchOptions, patience engineport.Patience) error {
	if ctx.Err() != nil {
		return p.batchError(len(requests), contextError(ctx))
	}
	j, err := p.start(ctx, requests, o)
	if err != nil {
		return err
	}
	j.patience = patience
	j.spin()
	return j.finish(ctx)
}

// Submit starts a batch and returns at once. The requests, their local memory and the notification belong to the engine until the
// batch is done.
func (p *Peer) Submit(requests []Request, o BatchOptions) (*Batch, error) {
	j, err := p.start(context.Background(), requests, o)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	b := &Batch{cancel: cancel, done: make(chan struct{})}
	go func() {
		defer bug.Caught()
		defer close(b.done)
		defer cancel()
		defer bug.Returned(&b.err)
		b.err = j.finish(ctx)
	}()
	return b, nil
}

// Batch is a submitted batch. It is safe for concurrent use, and need not be waited for.
type Batch struct {
	cancel context.CancelFunc
	done   chan struct{}
	err    error
}

// Done is closed when the batch has completed or failed.
func (b *Batch) Done() <-chan struct{} { return b.done }

// Poll reports whether the batch is done, and its outcome if it is.
func (b *Batch) Poll() (done bool, err error) {
	select {
	case <-b.done:
		return true, b.err
	default:
		return false, nil
	}
}

// Wait returns the outcome of the batch. If ctx ends first, Wait returns ctx.Err(), and the batch keeps running and using its memory.
func (b *Batch) Wait(ctx context.Context) error {
	select {
	case <-b.done:
	case <-ctx.Done():
	}
	if done, err := b.Poll(); done {
		return err
	}
	return ctx.Err()
}

// Cancel stops the batch and returns its outcome, which is nil if it had already completed. Cancel waits up to a second for the peer to
// confirm that unfinished writes have stopped.
func (b *Batch) Cancel() error {
	b.cancel()
	<-b.done
	return b.err
}

func (p *Peer) batchError(requests int, err error) error {
	if requests == 1 {
		return fmt.Errorf("transfer with %s: %w", p.key, err)
	}
	return fmt.Errorf("transfer of %d requests with %s: %w", requests, p.key, err)
}
