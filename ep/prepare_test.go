package ep

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"testing"

	"github.com/serry-project/serry/pg"
)

// Each rank sends one token of four bytes to experts 0 and 8. A result is two f32 values, and those of expert 8 are NaN.
func TestCombineOptionsWithEncodedRows(t *testing.T) {
	bothLinks(t, func(t *testing.T, pc pg.Config) {
		cfg := small(t, 2, 1, Fail)
		cfg.Hidden, cfg.TopK, cfg.DType, cfg.Encoding = 4, 2, BF16, 7
		withBuffer(t, 2, pc, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
			step := func(hidden int) ([]float32, error) {
				h, err := buf.DispatchBatch(ctx, Batch{X: pg.U8([]byte{1, 2, 3, byte(10 + w.Rank())}), Experts: []int32{0, 8}})
				if err != nil {
					return nil, err
				}
				defer h.Release()
				if err := h.PrepareCombine(CombineOptions{Skip: []uint8{1}}); !errors.As(err, new(*ErrShape)) {
					return nil, fmt.Errorf("a short Skip: %v", err)
				}
				bias := slices.Repeat([]float32{0.5}, hidden)
				options := CombineOptions{Hidden: hidden, DType: F32, Skip: []uint8{0, 1}, Bias: [2][]byte{1: bytesOf(bias)}}
				if err := h.PrepareCombine(options); err != nil {
					return nil, err
				}
				y, out := make([]float32, h.Rows()*hidden), make([]float32, hidden)
				for i := range y {
					y[i] = []float32{float32(h.XTensor().Data[i/hidden*4+3]), float32(math.NaN())}[w.Rank()]
				}
				_, err = buf.CombineTensor(ctx, h, pg.F32(y), []float32{2, 3}, &Output{Y: out})
				return out, err
			}
			var mismatch *ErrMismatch
			if _, err := step(2 + w.Rank()); !errors.As(err, &mismatch) || mismatch.Rank != 1 || mismatch.Field != "Hidden" {
				return fmt.Errorf("results of different widths: %v", err)
			}
			out, err := step(2)
			if want := float32(20.5) + 2*float32(w.Rank()); err != nil || !slices.Equal(out, []float32{want, want}) {
				return fmt.Errorf("got %v and %v, want %v", out, err, want)
			}
			return nil
		})
	})
}

// A rank is lost after a step, and the next step reuses that step's Routing. The other ranks' rows keep their positions, and no replica
// takes over for the lost rank.
func TestContinueKeepsARoutingAfterALoss(t *testing.T) {
	for layout := range PerRank + 1 {
		cfg := small(t, 3, 2, Continue)
		cfg.Layout, cfg.Align, cfg.MaxTokens = layout, 4, 6
		withBuffer(t, 3, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
			b := randomBatch(3, uint64(w.Rank()), 0, &cfg, 6)
			h, err := buf.DispatchBatch(ctx, batchOf(buf, b))
			if err != nil {
				return err
			}
			routing, sources, x := h.Routing(), slices.Clone(h.RowSource()), slices.Clone(h.X())
			routed, _ := h.Active()
			if _, err := finish(ctx, buf, h, b, nil); err != nil {
				return err
			}
			if _, err := w.Barrier(ctx); err != nil || w.Rank() == 1 {
				return errors.Join(err, w.Leave(ctx))
			}
			for range 2 { // the second round reuses the Routing of the first
				if h, err = buf.DispatchBatch(ctx, Batch{X: pg.F32(b.x), Routing: routing}); err != nil {
					return err
				}
				routing = h.Routing()
				y := make([]float32, len(x))
				for row, source := range sources {
					if source == 1 {
						source = -1
					}
					if got := h.RowSource()[row]; got != source {
						return fmt.Errorf("layout %d: row %d has the source %d, want %d", layout, row, got, source)
					}
					if at := row * cfg.Hidden; source >= 0 && !slices.Equal(h.X()[at:][:cfg.Hidden], x[at:][:cfg.Hidden]) {
						return fmt.Errorf("layout %d: row %d has changed", layout, row)
					}
				}
				out := outputOf(&cfg, b)
				report, err := buf.CombineTensor(ctx, h, pg.F32(y), nil, out)
				h.Release()
				if err != nil {
					return err
				}
				if _, want := reference(&cfg, w.Rank(), b, routed, report.Active); !slices.Equal(out.MissingExperts, want) {
					return fmt.Errorf("layout %d: missing experts %v, want %v", layout, out.MissingExperts, want)
				}
			}
			return nil
		})
	}
}
