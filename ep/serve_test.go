package ep

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/pg"
)

// Rank 0 looks at its handle while the peers complete both halves, which they can only if it is served meanwhile.
func TestServingShowsNothingEarly(t *testing.T) {
	c := cluster{hosts: []int{0, 0, 1, 1}, opts: relayAlways}
	c.run(t, hungConfig, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		b := randomBatch(1, uint64(w.Rank()), 0, &buf.cfg, 20)
		h, out := must(buf.StartDispatchBatch(ctx, batchOf(buf, b))), outputOf(&buf.cfg, b)
		defer h.Release()
		if w.Rank() != 0 {
			must(0, h.Recv(ctx))
		}
		must(w.Barrier(ctx))
		if w.Rank() == 0 && h.Rows()+len(h.X())+len(h.Counts()) > 0 {
			return errors.New("the handle has rows before Recv")
		}
		begin := time.Now()
		must(0, errors.Join(h.Recv(ctx), runExperts(buf, h, h.XTensor()), h.StartCombine(ctx, h.X())))
		if w.Rank() == 0 {
			must(w.Barrier(ctx))
			time.Sleep(3 * watchEvery)
		}
		report := must(h.Result(ctx, out))
		if w.Rank() != 0 {
			must(w.Barrier(ctx))
		}
		if !h.s.sums.direct && time.Since(begin) < 500*time.Millisecond { // a later Result may find them made
			return errors.New("the sums were made before Result, and copied")
		}
		return checkOutput(buf, b, out, report.Active, report.Active)
	})
}

// A rank that has released a step in flight must not fail at the Boundary that admits a replacement.
func TestReleasedStepDoesNotFailAnAdmission(t *testing.T) {
	j := newLoadingJob(t, pg.Config{})
	for _, r := range j.ranks {
		must(r.buffers[0].StartDispatchBatch(j.ctx, Batch{})).Release()
	}
	joined, replacement := make(chan error, 1), &loadingRank{}
	go func() { joined <- j.join(replacement, 2, replacement.load) }()
	j.each(func(r *loadingRank, ctx context.Context) error {
		for {
			passed, err := r.w.Boundary(ctx, nil)
			if err != nil || len(passed.Joined) > 0 {
				return err
			}
			must(r.w.Barrier(ctx))
		}
	})
	require.NoError(t, <-joined)
}

func TestFaultPointsFindAStaleStagingBuffer(t *testing.T) {
	if !faultpoint.Enabled {
		t.Skip("needs -tags faultpoint")
	}
	onRanks(t, 1, pg.Config{}, func(ctx context.Context, w *pg.World) (err error) {
		g := must(w.Sub(ctx, nil, pg.Options{Mode: pg.Raise, Pairs: true}))
		var kept [][]byte
		x := plainExchange(g)
		x.Fill = func(_ int, dst []byte) { kept = append(kept, dst) }
		step := func() {
			p := must(g.StartPair(ctx, x))
			must(0, errors.Join(p.Dispatched(ctx), p.StartCombine(ctx, x), errOf(p.Combined(ctx))))
		}
		for range g.Options().Depth {
			step()
		}
		if slices.Contains(kept[0], 0) {
			return errors.New("the first part is not poisoned")
		}
		kept[0][5] = 1
		defer func() {
			want := "faultpoint: 1 bytes of a staging buffer were written after it was given back"
			if got := recover(); got != want {
				err = fmt.Errorf("the panic is %v", got)
			}
		}()
		step()
		return nil
	})
}
