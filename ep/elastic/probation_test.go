package elastic

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// syncsAtItsStart is a worker that calls Sync once before its loop, which a replacement must not. It calls going
// before each step with the number of the ranks that it has admitted, and with those of the last step.
func syncsAtItsStart(ctx context.Context, w *pg.World, going func(admitted, active int) bool) error {
	buf, err := ep.New(ctx, w.Group, ep.Config{Experts: 3, TopK: 1, Hidden: 1, Replicas: 3, Policy: ep.Rerun})
	if err != nil {
		return err
	}
	cfg := Config{Layers: 1, Experts: 3, Slots: 3}
	cfg.Load = func(context.Context, int, int) ([]byte, error) { return []byte{1}, nil }
	if !w.Joined().Replacement {
		cfg.Initial = buf.Config().Placement
	}
	m, err := New(ctx, w.Group, cfg)
	if err != nil {
		return err
	}
	defer m.Close()
	if _, err := m.Sync(ctx); err != nil {
		return err
	}
	identity := func(h ep.Handle, y []float32) error { copy(y, h.X()); return nil }
	for admitted, active := 0, 0; going(admitted, active); time.Sleep(time.Millisecond) {
		passed, err := w.Boundary(ctx, nil)
		if err != nil {
			return err
		}
		if _, err := m.Sync(ctx); err != nil {
			return err
		}
		out := &ep.Output{Y: []float32{0}}
		step, err := ep.Step(ctx, buf, []float32{1}, []int32{0}, []float32{1}, identity, out)
		if err != nil {
			return err
		}
		admitted, active = admitted+len(passed.Joined), step.Active.Len()
	}
	return nil
}

// The replacement's first Sync happens to match the others'. Its second deadlocks with their dispatch.
func TestOpeningSyncCostsOnlyTheReplacement(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	store, err := rendezvous.Open(ctx, "file://"+t.TempDir()+"/store")
	require.NoError(t, err)
	run := func(rank int, rejoin bool, going func(admitted, active int) bool) error {
		opts := pg.Options{Timeout: 30 * time.Minute}
		w, err := pg.Join(ctx, pg.Config{Rank: rank, Size: 3, Store: store, Rejoin: rejoin, Options: opts})
		if err != nil {
			return err
		}
		defer w.Close()
		if err := syncsAtItsStart(ctx, w, going); err != nil {
			return err
		}
		return w.Leave(ctx)
	}
	var survivors errgroup.Group
	for rank := range 2 {
		survivors.Go(func() error {
			return run(rank, false, func(admitted, active int) bool { return admitted == 0 || active != 2 })
		})
	}
	require.NoError(t, run(2, false, func(_, active int) bool { return active == 0 }))
	err = run(2, true, func(int, int) bool { return true })
	require.ErrorIs(t, err, pg.ErrEvicted)
	require.Regexp(t, "it called all_gather.* but rank.* called a dispatch (of step 1 after a Boundary .*)?in group", err.Error())
	require.NoError(t, survivors.Wait())
}
