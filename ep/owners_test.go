package ep

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/pg"
)

// lastHolders chooses the last replica of each expert.
func lastHolders(cfg *Config) (owners []int32) {
	for _, holders := range cfg.Placement.Replicas {
		owners = append(owners, int32(holders[len(holders)-1]))
	}
	return owners
}

func TestOwnersChooseTheReplicas(t *testing.T) {
	bothLinks(t, func(t *testing.T, pc pg.Config) {
		cfg := small(t, 3, 2, Rerun)
		withBuffer(t, 3, pc, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
			b := randomBatch(3, uint64(w.Rank()), 0, &cfg, 20)
			in := batchOf(buf, b)
			in.Owners = lastHolders(&cfg)
			var routing *Routing
			step := func(in Batch) (experts []int32, err error) {
				h, err := buf.DispatchBatch(ctx, in)
				if err != nil {
					return nil, err
				}
				experts, routing = slices.Clone(h.RowExpert()), h.Routing()
				_, err = finish(ctx, buf, h, b, nil)
				return experts, err
			}
			first, err := step(in)
			isForeign := func(e int32) bool { return int(in.Owners[e]) != w.Rank() }
			if err != nil || len(first) == 0 || slices.ContainsFunc(first, isForeign) {
				return fmt.Errorf("rows of the experts %v, with the owners %v: %v", first, in.Owners, err)
			}
			again, err := step(Batch{X: in.X, Routing: routing})
			if err != nil || !slices.Equal(first, again) {
				return fmt.Errorf("the Routing gives rows of the experts %v, want %v: %v", again, first, err)
			}
			_, err = w.Barrier(ctx)
			if err != nil || w.Rank() == 2 {
				return errors.Join(err, w.Leave(ctx))
			}
			_, err = step(in) // the other replicas take the lost owner's rows
			return err
		})
	})
}

func TestBadOwnersFailTheStepOnAll(t *testing.T) {
	cfg := small(t, 3, 1, Rerun)
	withBuffer(t, 3, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		b, good := randomBatch(3, uint64(w.Rank()), 0, &cfg, 4), lastHolders(&cfg)
		for _, bad := range [][]int32{good[1:], append([]int32{1}, good[1:]...), append([]int32{-2}, good[1:]...)} {
			in := batchOf(buf, b)
			if w.Rank() == 1 {
				in.Owners = bad
			}
			_, err := buf.DispatchBatch(ctx, in)
			p, poisoned := errors.AsType[*ErrPoisoned](err)
			if !poisoned || p.Rank != 1 || !strings.Contains(err.Error(), "owners") {
				return fmt.Errorf("owners %v: %v", bad, err)
			}
		}
		_, err := checkedStep(ctx, buf, b)
		return err
	})
}

// Rank 0 takes the overflow for one of detours. The repeated step must not cause it again.
func TestOwnersGiveWayAfterAnOverflow(t *testing.T) {
	p := &route.Placement{Experts: 1, Ranks: 2, Replicas: [][]int{{0, 1}}, Shares: [][]int{{1, 1}}}
	cfg := Config{Experts: 1, TopK: 1, Hidden: 8, Placement: p, MaxRows: 10, Policy: Rerun}
	withBuffer(t, 2, pg.Config{}, cfg, func(ctx context.Context, _ *pg.World, buf *Buffer) error {
		in := Batch{X: pg.F32(make([]float32, 64)), Experts: make([]int32, 8), Weights: make([]float32, 8)}
		in.Owners = []int32{0}
		compute := func(Handle, Tensor) error { return nil }
		report, err := StepBatch(ctx, buf, in, compute, &Output{Y: make([]float32, 64)})
		if err != nil || report.Rows != 8 || report.Reruns != 1 {
			return fmt.Errorf("%+v, %v", report, err)
		}
		return nil
	})
}
