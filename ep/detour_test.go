package ep

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/pg"
)

// Each of two ranks usually computes its own tokens. The shares send all to rank 0.
func TestDetoursRespectLimits(t *testing.T) {
	p := &route.Placement{Experts: 1, Ranks: 2, Replicas: [][]int{{0, 1}}, Shares: [][]int{{1, 0}}}
	for name, c := range map[string]struct {
		cfg          Config
		tokens, rows [2]int
		reruns       int
	}{
		"no limit":        {Config{}, [2]int{8, 8}, [2]int{16, 0}, 0},
		"per rank":        {Config{Layout: PerRank}, [2]int{8, 8}, [2]int{16, 0}, 0},
		"within its part": {Config{MaxRows: 10, Policy: Rerun}, [2]int{5, 5}, [2]int{10, 0}, 0},
		"beyond its part": {Config{MaxRows: 10, Policy: Rerun}, [2]int{6, 6}, [2]int{6, 6}, 0},
		"uneven sources":  {Config{MaxRows: 10, Policy: Rerun}, [2]int{9, 2}, [2]int{9, 2}, 1},
		"cannot repeat":   {Config{MaxRows: 10}, [2]int{9, 2}, [2]int{9, 2}, 0},
		"out of reach":    {Config{MaxRows: 18, MaxTokens: 9}, [2]int{9, 2}, [2]int{11, 0}, 0},
		"block rows": {
			Config{Layout: Padded, MaxTokens: 9, BlockRows: 10, Policy: Rerun}, [2]int{9, 2}, [2]int{9, 2}, 1,
		},
	} {
		c.cfg.Experts, c.cfg.TopK, c.cfg.Hidden, c.cfg.Placement = 1, 1, 8, p
		withBuffer(t, 2, pg.Config{}, c.cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
			b := randomBatch(1, uint64(w.Rank()), 0, &buf.cfg, c.tokens[w.Rank()])
			clear(b.experts)
			b.weights = slices.Repeat([]float32{0.3}, len(b.experts))
			report, err := checkedStep(ctx, buf, b)
			if err != nil || report.Rows != c.rows[w.Rank()] || report.Reruns != c.reruns {
				return fmt.Errorf("%s: %+v, %v", name, report, err)
			}
			return nil
		})
	}

	p.Drained.Add(1)
	x, err := parseInheritance(newInheritance(&Buffer{cfg: Config{Placement: p}}, inherited{}).encode())
	require.NoError(t, err)
	require.Equal(t, p, x.Placement)
}

// virtualWork is a meter whose clock the test advances.
type virtualWork struct {
	epport.WorkMeter
	now, resumed, busy time.Duration
	held               int
}

func (v *virtualWork) Hold(delta int)    { v.held += delta }
func (v *virtualWork) Resume()           { v.resumed = v.now }
func (v *virtualWork) Computed(_, _ int) { v.busy += v.now - v.resumed }

func TestOverlappedWorkIsNotTheExperts(t *testing.T) {
	var meter virtualWork
	withBuffer(t, 1, pg.Config{}, small(t, 1, 1, Fail), func(ctx context.Context, _ *pg.World, buf *Buffer) error {
		buf.metrics.work = &meter
		b := randomBatch(1, 0, 0, &buf.cfg, 4)
		first := must(buf.DispatchBatch(ctx, batchOf(buf, b)))
		meter.now += time.Hour // the attention of the second batch
		second := must(buf.StartDispatchBatch(ctx, batchOf(buf, b)))
		for _, h := range []Handle{first, second} {
			must(0, h.Recv(ctx))
			meter.now += time.Second
			must(0, h.StartCombine(ctx, h.X()))
			meter.now += time.Hour
		}
		for _, h := range []Handle{first, second} {
			must(h.Result(ctx, outputOf(&buf.cfg, b)))
			h.Release()
		}
		return nil
	})
	require.Equal(t, 2*time.Second, meter.busy)
	require.Zero(t, meter.held)
}
