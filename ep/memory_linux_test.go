package ep

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/pg"
)

// sharedBytes returns the physical memory that the shared segments of this process's worlds use.
func sharedBytes() (n int) {
	fds, _ := filepath.Glob("/proc/self/fd/*")
	for _, fd := range fds {
		var st syscall.Stat_t
		if link, _ := os.Readlink(fd); link == "/memfd:serry (deleted)" && syscall.Stat(fd, &st) == nil {
			n += int(st.Blocks) * 512
		}
	}
	return n
}

func nothing(Handle, []float32) error { return nil }

// toOneRank returns a batch of zeros that chooses only the first experts, which are all on one rank.
func toOneRank(c *Config, tokens int) batch {
	b := batch{x: make([]float32, tokens*c.Hidden), weights: make([]float32, tokens*c.TopK)}
	for i := range b.weights {
		b.experts = append(b.experts, int32(i%c.TopK))
	}
	return b
}

// At DeepSeek-V3's shape and with default settings, memory use is proportional to the rows, even if all go to one rank. Close returns that
// memory.
func TestMemoryFollowsRows(t *testing.T) {
	const tokens, ranks = 32, 2
	for _, name := range []string{"New", "New/Padded", "Open"} {
		t.Run(name, func(t *testing.T) {
			cfg := Config{Experts: 256, TopK: 8, Hidden: 7168, MaxTokens: 1024, Placement: mustPlace(t, 256, ranks, 1)}
			if name == "New/Padded" {
				cfg.Layout = Padded
			}
			onRanks(t, ranks, pg.Config{}, func(ctx context.Context, w *pg.World) (err error) {
				measure := func() int { // the garbage collector may free the segments of earlier tests meanwhile, but that only lowers the result
					_, _ = w.Barrier(ctx)
					defer func() { _, _ = w.Barrier(ctx) }()
					return sharedBytes()
				}
				var buf *Buffer
				if before := measure(); name != "Open" {
					buf, err = New(ctx, w.Group, cfg)
				} else if g, e := pairs(ctx, w, &cfg); e != nil {
					return e
				} else if buf, err = Open(ctx, g, cfg); measure()-before > 20<<20 {
					return errors.New("the slots were committed")
				}
				if err != nil {
					return err
				}
				before, b := measure(), toOneRank(&cfg, tokens)
				for range 6 {
					if _, err := Step(ctx, buf, b.x, b.experts, b.weights, nothing, &Output{Y: b.x}); err != nil {
						return err
					}
				}
				rows := ranks * tokens * (2 + 2*cfg.TopK) * cfg.rowBytes() // inputs, received rows, results, sums
				if grown := measure() - before; grown > rows*11/10 {
					return fmt.Errorf("%d bytes of shared memory for %d bytes of rows", grown, rows)
				}
				if err := buf.Close(ctx); err != nil {
					return err
				}
				if left := measure() - before; left > 1<<20 {
					return fmt.Errorf("%d bytes are left after Close", left)
				}
				return nil
			})
		})
	}
}

// Under a cap, a step that does not fit fails on all ranks, wherever the memory runs out, and the next one works.
func TestRunningOutOfMemoryFailsTheStepOnAll(t *testing.T) {
	bothLinks(t, func(t *testing.T, pc pg.Config) {
		pc.ArenaBytes = 16 << 20
		cfg := Config{Experts: 16, TopK: 8, Hidden: 1024, Placement: mustPlace(t, 16, 2, 1)}
		withBuffer(t, 2, pc, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
			// Rank 1 sends to rank 0. Depending on the size, memory runs out for rank 0's results, for its received rows, or for rank 1's
			// own copy.
			for _, c := range []struct{ tokens, rank int }{{130, 0}, {250, 0}, {500, 0}, {4000, 1}} {
				b := toOneRank(&cfg, c.tokens*w.Rank())
				_, err := Step(ctx, buf, b.x, b.experts, b.weights, nothing, &Output{Y: b.x})
				if c.tokens == 130 { // this size fits, because the rows are not copied again, even for another host
					if err != nil {
						return err
					}
					continue
				}
				wantPoison(t, buf, err, c.rank, ReasonMemory)
				if errors.As(err, new(*collectives.ErrNoRoom)) != (w.Rank() == c.rank) {
					return fmt.Errorf("%d tokens: %v", c.tokens, err)
				}
				if _, err := checkedStep(ctx, buf, randomBatch(9, uint64(w.Rank()), 0, &cfg, 4)); err != nil {
					return err
				}
			}
			return buf.Close(ctx)
		})
	})
}
