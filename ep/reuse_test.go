package ep

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/serry-project/serry/pg"
)

// holdUp makes a rank wait, just before it reads the results of its first step, until a channel is closed.
func holdUp(ctx context.Context, buf *Buffer, until <-chan struct{}) {
	x := &buf.slots[0].comb
	take := x.Take
	x.Take = func(parts [][]byte) {
		select {
		case <-until:
		case <-ctx.Done():
		}
		take(parts)
	}
}

// Rank 0 writes the results of the next step while rank 1 has yet to read those of the first.
func TestResultsOutlastASlowReader(t *testing.T) {
	cfg, written := small(t, 2, 1, Fail), make(chan struct{})
	withBuffer(t, 2, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		if w.Rank() == 1 {
			holdUp(ctx, buf, written)
		}
		a, b := randomBatch(1, uint64(w.Rank()), 0, &cfg, 8), randomBatch(1, uint64(w.Rank()), 1, &cfg, 8)
		first, err := buf.DispatchBatch(ctx, batchOf(buf, a))
		if err != nil {
			return err
		}
		second, err := buf.StartDispatchBatch(ctx, batchOf(buf, b))
		if err == nil {
			_, err = finish(ctx, buf, first, a, nil)
		}
		if err == nil {
			err = second.Recv(ctx)
		}
		if err != nil {
			return err
		}
		if y, _ := second.YTensor(); w.Rank() == 0 {
			scribble(y.Data)
			close(written)
		}
		_, err = finish(ctx, buf, second, b, nil)
		return err
	})
}

// The survivors drop a rank that stalls before it reads, and reuse the memory. It must not return what it finds there.
func TestADroppedReaderIsFenced(t *testing.T) {
	cfg, reused := small(t, 3, 1, Continue), make(chan struct{})
	withBuffer(t, 3, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		if w.Rank() == 2 {
			holdUp(ctx, buf, reused)
			x := &buf.slots[0].comb
			take := x.Take
			x.Take = func(parts [][]byte) {
				w.Abort("stalled")
				take(parts)
			}
		}
		_, err := checkedStep(ctx, buf, randomBatch(1, uint64(w.Rank()), 0, &cfg, 8))
		if w.Rank() == 2 {
			if err != nil && !errors.Is(err, pg.ErrClosed) { // nil: it read before the reuse, and its output is right
				return fmt.Errorf("the dropped rank returns %v", err)
			}
			return nil
		}
		if err == nil {
			_, err = checkedStep(ctx, buf, randomBatch(1, uint64(w.Rank()), 1, &cfg, 8))
		}
		if w.Rank() == 0 {
			close(reused)
		}
		return err
	})
}
