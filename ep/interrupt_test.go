package ep

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
)

// interruptStep has this rank give up a step.
func interruptStep(ctx context.Context, buf *Buffer, how string) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer func() { _ = recover() }()
	switch how {
	case "panics", "returns the context's error":
		_, _ = Step(ctx, buf, nil, nil, nil, func(Handle, []float32) error {
			if how == "panics" {
				panic("a bug")
			}
			cancel()
			return ctx.Err()
		}, nil)
	case "releases after a cancellation":
		h := must(buf.StartDispatch(ctx, nil, nil, nil))
		cancel()
		h.Release()
	}
}

func TestInterruptedRankIsALossIfItEnds(t *testing.T) {
	long.Slow(t)
	ends := map[string]func(context.Context, *pg.World, *Buffer) error{
		"exits":  func(_ context.Context, w *pg.World, _ *Buffer) error { return w.Close() },
		"leaves": func(ctx context.Context, w *pg.World, _ *Buffer) error { return w.Leave(ctx) },
		"closes": func(ctx context.Context, _ *pg.World, buf *Buffer) error { return buf.Close(ctx) },

		"carries on": func(ctx context.Context, w *pg.World, _ *Buffer) error { return errOf(w.Boundary(ctx, nil)) },
	}
	for how, failure := range map[string]string{
		"panics":                        "handle released",
		"releases after a cancellation": "handle released",
		"returns the context's error":   "failed permanently",
	} {
		for next, end := range ends {
			program := func(ctx context.Context, w *pg.World, buf *Buffer) error {
				if w.Rank() == 0 {
					interruptStep(ctx, buf, how)
					time.Sleep(3 * watchEvery) // the progress goroutine must not fail the step either
					return end(ctx, w, buf)
				}
				active, err := runPass(ctx, w, buf, false, 0)
				if next == "carries on" {
					return wantText(err, failure)
				}
				return wantRanks(2, active, err)
			}
			t.Run(fmt.Sprint(how, " and ", next), func(t *testing.T) {
				bothLinks(t, func(t *testing.T, pc pg.Config) { withBuffer(t, 3, pc, small(t, 3, 2, Rerun), program) })
			})
		}
	}
}

func TestLeaveWithAStepInFlight(t *testing.T) {
	withBuffer(t, 3, pg.Config{}, small(t, 3, 2, Rerun), func(ctx context.Context, w *pg.World, buf *Buffer) error {
		if w.Rank() == 0 {
			_, err := buf.Dispatch(ctx, nil, nil, nil)
			return errors.Join(err, w.Leave(ctx))
		}
		active, err := runPass(ctx, w, buf, false, 0)
		return wantRanks(2, active, err)
	})
}
