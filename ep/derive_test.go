package ep

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
)

func TestDerivedBuffersOverlap(t *testing.T) {
	bothLinks(t, func(t *testing.T, pc pg.Config) {
		other := Config{Experts: 5, TopK: 2, Hidden: 256, DType: BF16, FP8: true, Layout: PerRank, Placement: mustPlace(t, 5, 3, 2)}
		withBuffer(t, 3, pc, small(t, 3, 1, Fail), func(ctx context.Context, w *pg.World, buf *Buffer) error {
			derived, err := buf.Derive(other)
			if err != nil {
				return err
			}
			for step := range uint64(4) { // the two shapes alternate, so each stepState is reused with the other shape
				bufs := [2]*Buffer{buf, derived}
				if step%2 == 1 {
					slices.Reverse(bufs[:])
				}
				var batches [2]batch
				var handles [2]Handle
				for i, b := range bufs {
					batches[i] = randomBatch(1, uint64(w.Rank()), step, &b.cfg, 4+w.Rank())
					if handles[i], err = b.DispatchBatch(ctx, batchOf(b, batches[i])); err != nil {
						return err
					}
				}
				for i, b := range bufs {
					if _, err := finish(ctx, b, handles[i], batches[i], nil); err != nil {
						return err
					}
				}
			}
			return derived.Close(ctx)
		})
	})
}

func TestErrorsOfDerivedBuffersNameTheCause(t *testing.T) {
	withBuffer(t, 3, pg.Config{}, small(t, 3, 1, Fail), func(ctx context.Context, w *pg.World, buf *Buffer) error {
		cfg := buf.Config()
		cfg.MaxTokens = 8 + w.Rank()/2
		differs, err := buf.Derive(cfg)
		if err != nil {
			return err
		}
		if _, err := differs.DispatchBatch(ctx, Batch{}); !strings.Contains(fmt.Sprint(err), "rank 2 has MaxTokens 9, the lowest rank has 8") {
			return fmt.Errorf("different limits: %v", err)
		}
		b, in := buf, Batch{}
		if w.Rank() == 1 {
			b, in = differs, Batch{Invalid: errors.New("x is on the wrong device" + strings.Repeat("é", 500))}
		}
		var poisoned *ErrPoisoned
		if _, err := b.DispatchBatch(ctx, in); !errors.As(err, &poisoned) || poisoned.Rank != 1 || strings.Count(err.Error(), "wrong device") != 1 {
			return fmt.Errorf("invalid input: %v", err)
		}
		_, err = checkedStep(ctx, buf, randomBatch(1, uint64(w.Rank()), 0, &buf.cfg, 3))
		return err
	})
}

// The description of the padding is right after every step. runExperts checks that by counting the rows that are not described as padding.
func TestPaddingIsDescribedAfterEveryStep(t *testing.T) {
	cfg := small(t, 2, 1, Fail)
	cfg.Layout, cfg.MaxTokens, cfg.BlockRows = Padded, 4, 200
	withBuffer(t, 2, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) (err error) {
		for step := 0; step < 20 && err == nil; step++ {
			_, err = checkedStep(ctx, buf, randomBatch(1, uint64(w.Rank()), uint64(step), &buf.cfg, step%5))
		}
		return err
	})
}

func TestReservedRowsAreKept(t *testing.T) {
	cfg := small(t, 2, 1, Fail)
	cfg.Layout, cfg.MaxTokens, cfg.BlockRows = Padded, 4, 24
	withBuffer(t, 2, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		b := randomBatch(1, uint64(w.Rank()), 0, &buf.cfg, 4)
		h, err := buf.StartDispatchBatch(ctx, batchOf(buf, b))
		if err != nil {
			return err
		}
		x, _, err := h.Reserve()
		if err != nil {
			return err
		}
		free, err := h.Keep(x)
		if err = errors.Join(err, h.Recv(ctx)); err != nil {
			return err
		}
		defer free()
		if got := h.XTensor().Data; &got[0] != &x[0] || len(x) != len(buf.Experts())*24*cfg.rowBytes() {
			return errors.New("the rows are not in the reserved memory")
		}
		want := bytes.Clone(x)
		_, err = finish(ctx, buf, h, b, nil)
		for step := uint64(1); step < 5 && err == nil; step++ {
			_, err = checkedStep(ctx, buf, randomBatch(1, uint64(w.Rank()), step, &buf.cfg, 4))
		}
		err = errors.Join(err, buf.Close(ctx))
		if err == nil && !bytes.Equal(x, want) {
			err = errors.New("later steps or Close have changed the kept rows")
		}
		return err
	})
}

func TestSetTimeoutEvictsALateRank(t *testing.T) {
	long.Slow(t)
	done := make(chan struct{}, 2)
	onRanks(t, 3, pg.Config{}, func(ctx context.Context, w *pg.World) error {
		g, err := w.Sub(ctx, nil, pg.Options{Timeout: time.Hour})
		if err != nil {
			return err
		}
		buf, err := New(ctx, g, small(t, 3, 2, Rerun))
		if err != nil {
			return err
		}
		b := randomBatch(1, uint64(w.Rank()), 0, &buf.cfg, 3)
		if w.Rank() == 2 {
			<-done
			<-done
			return nil
		}
		defer func() { done <- struct{}{} }()
		if err := buf.SetTimeout(2 * time.Second); err != nil {
			return err
		}
		rep, err := checkedStep(ctx, buf, b)
		if err == nil && rep.Active.Has(2) {
			err = errors.New("rank 2 is still active")
		}
		return err
	})
}
