package ep

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

var errWrongSum = errors.New("wrong sum")

// layerStep runs a step in which expert e multiplies by 1000*layer+e, and checks its sums. number is the argument
// of SetLayer. before may be nil, and runs before each of the step's four calls.
func layerStep(ctx context.Context, buf *Buffer, layer, number int, before func(point int) error) (report Report, _ error) {
	c, tokens := buf.Config(), 1+rand.IntN(3)
	ones := func(n int) []float32 { return slices.Repeat([]float32{1}, n) }
	ids, want := make([]int32, tokens*c.TopK), make([]float32, tokens)
	for i := range ids {
		ids[i] = rand.Int32N(int32(c.Experts))
		want[i/c.TopK] += float32(1000*layer + int(ids[i]))
	}
	out := &Output{Y: make([]float32, tokens*c.Hidden), Missing: make([]uint8, tokens)}
	buf.SetLayer(number)
	var h Handle
	var err error
	defer func() { h.Release() }()
	for point, call := range []func(){
		func() { h, err = buf.StartDispatch(ctx, ones(tokens*c.Hidden), ids, ones(len(ids))) },
		func() { err = h.Recv(ctx) },
		func() {
			y := slices.Clone(h.X())
			for i := range y {
				y[i] *= float32(1000*layer + int(h.RowExpert()[i/c.Hidden]))
			}
			err = h.StartCombine(ctx, y)
		},
		func() { report, err = h.Result(ctx, out) },
	} {
		if err == nil && before != nil {
			err = before(point)
		}
		if err == nil {
			call()
		}
	}
	for token, sum := range want {
		dropped := c.Policy == Continue && out.Missing[token] > 0
		if got := out.Y[token*c.Hidden]; err == nil && !dropped && got != sum {
			return report, fmt.Errorf("%w in layer %d: %v, want %v", errWrongSum, layer, got, sum)
		}
	}
	return report, err
}

// runPass runs a Boundary and some layers. It returns the number of ranks in the last step.
func runPass(ctx context.Context, w *pg.World, buf *Buffer, numbered bool, layers ...int) (active int, err error) {
	_, err = w.Boundary(ctx, nil)
	for len(layers) > 0 && err == nil {
		number := -1
		if numbered {
			number = layers[0]
		}
		report, failure := layerStep(ctx, buf, layers[0], number, nil)
		if !isRerun(failure) {
			active, err, layers = report.Active.Len(), failure, layers[1:]
		}
	}
	return active, err
}

func wantText(err error, texts ...string) error {
	for _, text := range texts {
		if err == nil || !strings.Contains(err.Error(), text) {
			return fmt.Errorf("got %v, want an error with %q", err, text)
		}
	}
	return nil
}

func wantRanks(want, got int, err error) error {
	if err == nil && got != want {
		return fmt.Errorf("%d ranks are active, want %d", got, want)
	}
	return err
}

// Rank 0 leaves its third pass after two layers.
func TestRankInAnotherLayer(t *testing.T) {
	for name, c := range map[string]struct {
		ranks, replicas int
		numbered        bool
		evicted, failed string
	}{
		"numbers":     {3, 2, true, "it dispatched in layer 0, but ranks 1-2 dispatched in layer 2", ""},
		"positions":   {3, 2, false, "ranks 1-2 dispatched in step 3 after a Boundary", ""},
		"no majority": {2, 2, false, "", "rank 1 is in step 3 after a Boundary, but the lowest rank is in step 1"},
		"last holder": {3, 1, true, "", "rank 1 is in layer 2, but the lowest rank is in layer 0"},
	} {
		program := func(ctx context.Context, w *pg.World, buf *Buffer) error {
			pass := func(layers ...int) (int, error) { return runPass(ctx, w, buf, c.numbered, layers...) }
			must(pass(0, 1, 2))
			must(pass(0, 1, 2))
			if w.Rank() == 0 {
				must(pass(0, 1))
			}
			active, err := pass(0, 1, 2)
			switch {
			case c.failed != "":
				active, next := pass(0, 1, 2)
				return cmp.Or(wantText(err, c.failed), wantRanks(c.ranks, active, next))
			case w.Rank() == 0:
				return wantText(err, "evicted", c.evicted)
			}
			return wantRanks(c.ranks-1, active, err)
		}
		t.Run(name, func(t *testing.T) {
			bothLinks(t, func(t *testing.T, pc pg.Config) {
				withBuffer(t, c.ranks, pc, small(t, c.ranks, c.replicas, Rerun), program)
			})
		})
	}
}

func TestLastHolderOfAnotherLayerStays(t *testing.T) {
	withBuffer(t, 3, pg.Config{}, small(t, 3, 2, Rerun), func(ctx context.Context, w *pg.World, buf *Buffer) error {
		must(layerStep(ctx, must(buf.Derive(small(t, 3, 1, Rerun))), 5, 5, nil))
		return wantText(errOf(runPass(ctx, w, buf, true, w.Rank()/2)), "rank 2 is in layer 1")
	})
}

func TestBoundariesAtDifferentPoints(t *testing.T) {
	withBuffer(t, 4, pg.Config{}, small(t, 4, 2, Rerun), func(ctx context.Context, w *pg.World, buf *Buffer) error {
		for i := range 30 {
			if i%3 == w.Rank() { // never on the last rank
				must(w.Boundary(ctx, nil))
			}
			must(layerStep(ctx, buf, i%3, -1, nil))
		}
		return nil
	})
}

func TestLayerNumbersDecideAlone(t *testing.T) {
	withBuffer(t, 3, pg.Config{}, small(t, 3, 2, Rerun), func(ctx context.Context, w *pg.World, buf *Buffer) error {
		for range 4 {
			must(runPass(ctx, w, buf, true, 0, 1))
		}
		if w.Rank() == 0 {
			must(w.Boundary(ctx, nil))
		}
		must(layerStep(ctx, buf, 2, 2, nil))
		_, err := layerStep(ctx, buf, 3, []int{3, 3, 65535}[w.Rank()], nil)
		active, next := runPass(ctx, w, buf, true, 0, 1)
		return cmp.Or(wantText(err, "the layer number is 65535"), wantRanks(3, active, next))
	})
}

func TestLayersOfABufferFromOpen(t *testing.T) {
	bothLinks(t, func(t *testing.T, pc pg.Config) {
		onRanks(t, 3, pc, func(ctx context.Context, w *pg.World) error {
			cfg := small(t, 3, 2, Rerun)
			cfg.MaxTokens = 3
			buf := must(Open(ctx, must(pairs(ctx, w, &cfg)), cfg))
			active, err := runPass(ctx, w, buf, true, w.Rank()/2)
			if w.Rank() == 2 {
				return wantText(err, "evicted", "it dispatched in layer 1")
			}
			return wantRanks(2, active, err)
		})
	})
}

func TestDeadlockWithAStep(t *testing.T) {
	for name, c := range map[string]struct {
		replicas int
		layers   []int // by rank; -1: it calls a barrier instead
		evicted  string
	}{
		"missing step": {2, []int{-1, 7, 7}, "it called barrier in the world's group, but ranks 1-2 called a dispatch of layer 7"},
		"extra step":   {2, []int{7, -1, -1}, "but ranks 1-2 called barrier"},
		"no majority":  {2, []int{-1, 7}, ""},
		"last holder":  {1, []int{-1, 7, 7}, ""},
	} {
		n := len(c.layers)
		program := func(ctx context.Context, w *pg.World, buf *Buffer) (err error) {
			must(0, buf.SetTimeout(2*time.Second))
			if layer := c.layers[w.Rank()]; layer < 0 {
				_, err = w.Barrier(ctx)
			} else {
				_, err = runPass(ctx, w, buf, true, layer)
			}
			if c.evicted == "" {
				return wantText(err, "failed permanently", "deadlock")
			} else if w.Rank() == 0 {
				return wantText(err, "evicted", c.evicted)
			}
			return err
		}
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withBuffer(t, n, pg.Config{}, small(t, n, c.replicas, Rerun), program)
		})
	}
}

// Rank 0 runs an extra step, so rank 1 waits for it in their subgroup. The others are in their next pass.
func TestRankThatWaitsForTheCulpritStays(t *testing.T) {
	long.Slow(t)
	withBuffer(t, 5, pg.Config{}, small(t, 5, 3, Rerun), func(ctx context.Context, w *pg.World, buf *Buffer) error {
		pair := must(w.Sub(ctx, []int{0, 1}, pg.Options{}))
		must(0, buf.SetTimeout(2*time.Second))
		if w.Rank() == 0 {
			return wantText(errOf(runPass(ctx, w, buf, true, 9)), "evicted", "layer 9", "layer 0")
		} else if w.Rank() == 1 {
			must(pair.Barrier(ctx))
		}
		active, err := runPass(ctx, w, buf, true, 0)
		return wantRanks(4, active, err)
	})
}

// withReplacement runs members on two ranks, and joiner on a replacement of the third.
func withReplacement(t *testing.T, members, joiner func(context.Context, *pg.World, *Buffer) error) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	store := rendezvous.NewMem()
	run := func(rank int, rejoin bool, f func(context.Context, *pg.World, *Buffer) error) {
		w := must(pg.Join(ctx, pg.Config{Rank: rank, Size: 3, Store: store, Rejoin: rejoin}))
		t.Cleanup(func() { _ = w.Close() })
		if err := f(ctx, w, must(New(ctx, w.Group, small(t, 3, 2, Rerun)))); err != nil {
			t.Errorf("rank %d: %v", rank, err)
		}
	}
	var ranks sync.WaitGroup
	defer ranks.Wait()
	for rank := range 2 {
		ranks.Go(func() { run(rank, false, members) })
	}
	run(2, false, func(ctx context.Context, w *pg.World, _ *Buffer) error { return w.Leave(ctx) })
	run(2, true, joiner)
}

func onePass(ctx context.Context, w *pg.World, buf *Buffer) error {
	active, err := runPass(ctx, w, buf, true, 0)
	return wantRanks(3, active, err)
}

func TestJoinerWaitsForABoundaryThatNoStepCrosses(t *testing.T) {
	withReplacement(t, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		for active := 0; active < 3; active = must(runPass(ctx, w, buf, true, 0)) {
			for range 20 {
				_, err := layerStep(ctx, buf, 1, 1, func(point int) error {
					if point == w.Rank() { // only rank 1 has a step in flight
						require.Empty(t, must(w.Boundary(ctx, nil)).Joined)
					}
					return nil
				})
				if err != nil && !isRerun(err) {
					return err
				}
			}
		}
		return nil
	}, onePass)
}

// A request fails on rank 0 before its first layer, so that rank has counted one Boundary more.
func TestAdmissionAfterAnExtraBoundary(t *testing.T) {
	withReplacement(t, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		for i := 0; must(runPass(ctx, w, buf, true, 0)) < 3; i++ {
			if i == 0 && w.Rank() == 0 {
				must(w.Boundary(ctx, nil))
			}
		}
		return nil
	}, onePass)
}

func TestJoinerWithAnotherDerivedSetting(t *testing.T) {
	withReplacement(t, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		for len(must(w.Boundary(ctx, nil)).Joined) == 0 {
			time.Sleep(time.Millisecond)
		}
		report, err := layerStep(ctx, buf, 0, 0, nil)
		require.Equal(t, route.All(2), report.Active)
		return err
	}, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		cfg := buf.Config()
		cfg.Renormalise = true
		return wantText(onePass(ctx, w, must(buf.Derive(cfg))), "evicted", "Renormalise true, but ranks 0-1")
	})
}
