package ep

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/serry-project/serry/pg"
)

// holdUp makes a rank wait, just before it reads the results of its first step, until a channel is closed.
func holdUp(ctx context.Context, buf *Buffer, until <-chan struct{}) {
	x := &buf.steps.all[0].comb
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

// Rank 0 has its sums while rank 1 has yet to read the results.
func TestAwaitReaders(t *testing.T) {
	cfg, asked := small(t, 2, 1, Fail), make(chan struct{})
	cfg.Hidden = 4096 // smaller rows travel in the parts
	withBuffer(t, 2, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		if w.Rank() == 1 {
			holdUp(ctx, buf, asked)
		}
		h, err := buf.DispatchBatch(ctx, batchOf(buf, randomBatch(1, uint64(w.Rank()), 0, &cfg, 32)))
		if err != nil {
			return err
		}
		defer h.Release()
		_, err = buf.Combine(ctx, h, h.X(), &Output{Y: make([]float32, h.Tokens()*cfg.Hidden)})
		if w.Rank() == 0 {
			if h.AwaitReaders(5 * time.Millisecond) {
				t.Error("AwaitReaders returned true before rank 1 had read the results")
			}
			close(asked)
		}
		if !h.AwaitReaders(time.Minute) {
			t.Error("AwaitReaders returned false although both ranks have their sums")
		}
		_, barrierErr := w.Barrier(ctx)
		return errors.Join(err, barrierErr)
	})
}

// The survivors evict a rank that stalls before it reads, and reuse the memory. That rank must not return what it finds there.
func TestAnEvictedReaderIsFenced(t *testing.T) {
	cfg, reused := small(t, 3, 1, Continue), make(chan struct{})
	withBuffer(t, 3, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		if w.Rank() == 2 {
			holdUp(ctx, buf, reused)
			x := &buf.steps.all[0].comb
			take := x.Take
			x.Take = func(parts [][]byte) {
				w.Abort("stalled")
				take(parts)
			}
		}
		_, err := checkedStep(ctx, buf, randomBatch(1, uint64(w.Rank()), 0, &cfg, 8))
		if w.Rank() == 2 {
			// if err is nil, the rank read the results before they were overwritten, so its output is right
			if err != nil && !errors.Is(err, pg.ErrClosed) {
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

// A step fails if the ranks pass Routings of different steps, because they would receive other rows than they expect.
func TestRoutingsMustBeOfOneStep(t *testing.T) {
	cfg := small(t, 2, 1, Fail)
	withBuffer(t, 2, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		a := randomBatch(1, uint64(w.Rank()), 0, &cfg, 8)
		step := func(r *Routing) (*Routing, error) {
			in := batchOf(buf, a)
			in.Routing = r
			h, err := buf.DispatchBatch(ctx, in)
			if err != nil {
				return nil, err
			}
			r = h.Routing()
			_, err = finish(ctx, buf, h, a, nil)
			return r, err
		}
		first, err1 := step(nil)
		second, err2 := step(nil)
		again, err3 := step(first)
		_, err4 := step([]*Routing{first, again}[w.Rank()]) // the Routing of a step that reused another counts as that same Routing
		if err := errors.Join(err1, err2, err3, err4); err != nil {
			return err
		}
		for _, routings := range [][]*Routing{{first, second}, {first, nil}, {nil, first}} {
			_, err := step(routings[w.Rank()])
			if m, ok := errors.AsType[*ErrMismatch](err); !ok || m.Rank != 1 || m.Field != "Routing" {
				return fmt.Errorf("routings %v: %v", routings, err)
			}
		}
		_, err := step(second)
		return err
	})
}
