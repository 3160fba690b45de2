package ep

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

func bothLinks(t *testing.T, f func(t *testing.T, pc pg.Config)) {
	for _, links := range []string{"auto", "tcp"} {
		t.Run(links, func(t *testing.T) { f(t, pg.Config{Links: links}) })
	}
}

func TestLayoutsAndTypes(t *testing.T) {
	long.Slow(t)
	bothLinks(t, func(t *testing.T, pc pg.Config) {
		for _, n := range []int{1, 3} {
			onRanks(t, n, pc, func(ctx context.Context, w *pg.World) error {
				for i := range 4 * 3 * 2 {
					cfg := Config{Experts: 7, TopK: 3, Hidden: 200, MaxTokens: 30, Placement: mustPlace(t, 7, n, 1+i%2*(n/2)), Align: 4,
						Layout: Layout(i % 4), DType: []DType{F32, BF16, F16}[i/4%3], FP8: i >= 12, RoundScales: i >= 18}
					cfg.Extra[1] = 3 * (i % 3 % 2)
					buf, err := New(ctx, w.Group, cfg)
					for step := 0; step < 4 && err == nil; step++ {
						_, err = checkedStep(ctx, buf, randomBatch(1, uint64(w.Rank()), uint64(step), &cfg, (w.Rank()*3+step*5)%10))
					}
					if err == nil {
						err = buf.Close(ctx)
					}
					if err != nil {
						return fmt.Errorf("%+v: %w", cfg, err)
					}
				}
				return nil
			})
		}
	})
}

// Rows above the inline size are read by the other hosts. Each token has more choices than there are ranks, so most tokens go to several
// experts of one rank.
func TestLargeRowsBetweenHosts(t *testing.T) {
	long.Slow(t)
	onRanks(t, 3, pg.Config{Links: "tcp"}, func(ctx context.Context, w *pg.World) error {
		for i := range 8 {
			cfg := Config{Experts: 7, TopK: 4, Hidden: 8192, MaxTokens: 40, Placement: mustPlace(t, 7, 3, 1+i%2), Align: 4,
				Layout: Layout(i % 4), DType: []DType{F32, BF16}[i/4], FP8: i >= 4}
			cfg.Extra[1] = 3 * (i % 3 % 2)
			buf, err := New(ctx, w.Group, cfg)
			for step := 0; step < 2 && err == nil; step++ {
				_, err = checkedStep(ctx, buf, randomBatch(1, uint64(w.Rank()), uint64(step), &cfg, []int{30, 1, 24}[(w.Rank()+step)%3]))
			}
			if err == nil {
				err = buf.Close(ctx)
			}
			if err != nil {
				return fmt.Errorf("%+v: %w", cfg, err)
			}
		}
		return nil
	})
}

// withBuffer runs f on n ranks that have a Buffer of cfg.
func withBuffer(t *testing.T, n int, pc pg.Config, cfg Config, f func(ctx context.Context, w *pg.World, buf *Buffer) error) {
	t.Helper()
	onRanks(t, n, pc, func(ctx context.Context, w *pg.World) error {
		buf, err := New(ctx, w.Group, cfg)
		if err != nil {
			return err
		}
		return f(ctx, w, buf)
	})
}

func small(t *testing.T, ranks, replicas int, policy Policy) Config {
	return Config{Experts: 9, TopK: 3, Hidden: 64, Placement: mustPlace(t, 9, ranks, replicas), Policy: policy}
}

// finish computes a received step and combines it.
func finish(ctx context.Context, buf *Buffer, h Handle, b batch, weights []float32) (Report, error) {
	defer h.Release()
	y, err := h.YTensor()
	if err == nil {
		err = runExperts(buf, h, y)
	}
	if err != nil {
		return Report{}, err
	}
	out := outputOf(&buf.cfg, b)
	rep, err := buf.CombineTensor(ctx, h, y, weights, out)
	if err != nil {
		return rep, err
	}
	routed, _ := h.Active()
	return rep, checkOutput(buf, b, out, routed, rep.Active)
}

func TestWeightsAtCombineAndResultsInPlace(t *testing.T) {
	bothLinks(t, func(t *testing.T, pc pg.Config) {
		cfg := small(t, 2, 1, Fail)
		withBuffer(t, 2, pc, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
			b := randomBatch(2, uint64(w.Rank()), 0, &cfg, 5)
			h, err := buf.DispatchBatch(ctx, Batch{X: pg.F32(b.x), Experts: b.experts})
			if err != nil {
				return err
			}
			defer h.Release()
			if err := runExperts(buf, h, h.XTensor()); err != nil {
				return err
			}
			var shape *ErrShape
			if err := h.StartCombine(ctx, h.X()); !errors.As(err, &shape) || shape.Arg != "weights" {
				return fmt.Errorf("combine without any weights: %v", err)
			}
			out := outputOf(&cfg, b)
			rep, err := buf.CombineTensor(ctx, h, h.XTensor(), b.weights, out)
			if err != nil {
				return err
			}
			if h.s.in.y.data != nil {
				return errors.New("results in place were copied")
			}
			return checkOutput(buf, b, out, rep.Active, rep.Active)
		})
	})
}

// A mistake of one rank fails that step on all ranks, with that rank's reason. The next step works.
func TestMistakesFailTheStepOnAll(t *testing.T) {
	cfg := small(t, 2, 1, Rerun)
	withBuffer(t, 2, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		b := randomBatch(2, uint64(w.Rank()), 0, &cfg, 3)
		for i, want := range []string{"wrong type (bf16, want f32)", "(191 elements, want 192)", "(64 elements, want 192)",
			"wrong type (f16, want f32)", "(5 elements, want 6)", "(0 elements, want 9)", "wrong type (bf16, want f32)"} {
			in, out := batchOf(buf, b), outputOf(&cfg, b)
			wrong := w.Rank() == 1
			switch {
			case !wrong:
			case i == 0:
				in.X = encode(BF16, b.x)
			case i == 1:
				in.X = pg.F32(b.x[1:])
			case i == 2:
				out.YTensor = pg.F32(make([]float32, 64))
			case i == 3:
				out.YTensor = encode(F16, b.x)
			case i == 4:
				in.X, in.Experts, in.Weights, out = pg.F32(b.x[:128]), b.experts[:6], nil, nil
			case i == 5:
				in.Weights = nil
			}
			var err error
			if i < 4 || !wrong {
				_, err = StepBatch(ctx, buf, in, func(Handle, Tensor) error { return nil }, out)
			} else {
				h, e := buf.DispatchBatch(ctx, in)
				y, weights := h.XTensor(), b.weights[:5]
				if i >= 5 {
					weights = nil
				}
				if i == 6 {
					y.DType = BF16
				}
				_, err = buf.CombineTensor(ctx, h, y, weights, out)
				if e != nil || err == nil {
					return fmt.Errorf("case %d: %v, then %v", i, e, err)
				}
				h.Release()
			}
			if (i < 4 || !wrong) && (!errors.As(err, new(*ErrPoisoned)) || !strings.Contains(err.Error(), want)) {
				return fmt.Errorf("case %d: %v, want %q", i, err, want)
			}
			if _, err := checkedStep(ctx, buf, b); err != nil {
				return fmt.Errorf("after case %d: %w", i, err)
			}
		}
		return buf.Close(ctx)
	})
	require.EqualError(t, &ErrMismatch{Rank: 1, Field: "Policy", Theirs: 2}, "ep: group rank 1 has Policy Continue, the lowest rank has Fail")
}

func TestUncastFP8(t *testing.T) {
	cfg := Config{Experts: 1, TopK: 1, Hidden: 200}
	x := randomBatch(1, 0, 0, &cfg, 3).x
	cast, scales, got := make([]byte, len(x)), make([]float32, 3*2), make([]float32, len(x))
	require.NoError(t, CastFP8(cast, scales, pg.F32(x), 200, false))
	require.NoError(t, UncastFP8(got, cast, scales, 200))
	require.Equal(t, rowOf(pg.F8E4M3(cast), scales, 200, 2), got[400:])
	require.InDeltaSlice(t, x, got, 0.3)
	require.ErrorContains(t, UncastFP8(got, cast, scales[1:], 200), "scales has 5 elements, want 6")
}

func TestRowsThatAreFP8Already(t *testing.T) {
	cfg := small(t, 2, 1, Fail)
	cfg.FP8, cfg.DType = true, BF16
	withBuffer(t, 2, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		b := randomBatch(2, uint64(w.Rank()), 0, &cfg, 5)
		in := Batch{X: pg.F8E4M3(make([]byte, len(b.x))), Scales: make([]float32, 5), Experts: b.experts, Weights: b.weights}
		if err := CastFP8(in.X.Data, in.Scales, encode(BF16, b.x), cfg.Hidden, false); err != nil {
			return err
		}
		h, err := buf.DispatchBatch(ctx, in)
		if err == nil {
			_, err = finish(ctx, buf, h, b, nil)
		}
		if err != nil {
			return err
		}
		if w.Rank() == 1 {
			in.Scales = nil
		}
		_, err = buf.DispatchBatch(ctx, in)
		wantPoison(t, buf, err, 1, ReasonShape)
		return nil
	})
}

func TestFailAcceptsTheStepsOwnError(t *testing.T) {
	cfg := Config{Experts: 2, TopK: 1, Hidden: 1, Replicas: 1}
	withBuffer(t, 2, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		for _, wrap := range []bool{false, true} {
			h, err := buf.StartDispatch(ctx, []float32{1}, []int32{int32(7 * w.Rank())}, []float32{1})
			if err != nil {
				return err
			}
			own := h.Recv(ctx)
			want, cause := own.Error(), own
			if wrap {
				cause = fmt.Errorf("layer 3: %w", own)
			}
			got := h.Fail(ctx, cause)
			h.Release()
			if errors.Unwrap(got) == cause {
				return errors.New("the error wraps itself")
			}
			if got.Error() != want {
				return fmt.Errorf("Fail returns %q, want %q", got, want)
			}
		}
		return nil
	})
}

func TestRoutingIsReusedUntilItIsStale(t *testing.T) {
	cfg := small(t, 3, 2, Rerun)
	cfg.Layout = PerRank
	withBuffer(t, 3, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
		b := randomBatch(3, uint64(w.Rank()), 0, &cfg, 6)
		h, err := buf.DispatchBatch(ctx, batchOf(buf, b))
		if err != nil {
			return err
		}
		routing, tokens := h.Routing(), slices.Clone(h.RowToken())
		if _, err := finish(ctx, buf, h, b, nil); err != nil {
			return err
		}
		b.x = randomBatch(4, uint64(w.Rank()), 0, &cfg, 6).x
		if h, err = buf.DispatchBatch(ctx, Batch{X: pg.F32(b.x), Routing: routing}); err != nil {
			return err
		}
		if !slices.Equal(tokens, h.RowToken()) {
			return fmt.Errorf("tokens %v, were %v", h.RowToken(), tokens)
		}
		if _, err := finish(ctx, buf, h, b, nil); err != nil {
			return err
		}
		if _, err := w.Barrier(ctx); err != nil || w.Rank() == 2 {
			return errors.Join(err, w.Leave(ctx))
		}
		_, err = buf.DispatchBatch(ctx, Batch{X: pg.F32(b.x), Routing: routing})
		if !errors.Is(err, ErrStaleRouting) {
			return fmt.Errorf("after a loss: %v", err)
		}
		_, err = checkedStep(ctx, buf, b)
		return err
	})
}

// The last rank is lost before its dispatch, or between dispatch and combine. The survivors run a collective between the two halves.
func TestPoliciesWithACollectiveInBetween(t *testing.T) {
	long.Slow(t)
	bothLinks(t, func(t *testing.T, pc pg.Config) {
		for i := range 3*2 + 2 {
			cfg, late := small(t, 3, 2, Policy(min(i/2, 2))), i%2 == 1 || i >= 6
			cfg.Renormalise = i >= 6
			if i == 7 {
				cfg.Layout = PerRank
			}
			withBuffer(t, 3, pc, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) error {
				b := randomBatch(5, uint64(w.Rank()), 0, &cfg, 20)
				if w.Rank() == 2 && !late {
					return w.Leave(ctx)
				}
				h, err := buf.DispatchBatch(ctx, batchOf(buf, b))
				if err != nil {
					return err
				}
				if _, err := w.Barrier(ctx); err != nil {
					return err
				}
				if w.Rank() == 2 {
					return w.Leave(ctx)
				}
				if res, err := w.Barrier(ctx); err != nil || res.Active.Len() != 2 {
					return fmt.Errorf("barrier: %+v, %v", res, err)
				}
				rep, err := finish(ctx, buf, h, b, nil)
				var lost *RankLost
				switch fails := cfg.Policy == Fail || cfg.Policy == Rerun && late; {
				case fails && (!errors.As(err, &lost) || !slices.Equal(lost.Lost, []int{2}) || errors.As(err, new(*ErrRerun)) != (cfg.Policy == Rerun)):
					return fmt.Errorf("case %d: %v, want the loss of rank 2", i, err)
				// rank 1 holds replicas of all of rank 2's experts
				case !fails && (err != nil || rep.Active != route.All(2) || (rep.Tainted > 0) != (late && w.Rank() == 0)):
					return fmt.Errorf("case %d: %+v, %v", i, rep, err)
				}
				rep, err = checkedStep(ctx, buf, b)
				if err != nil || rep.Tainted > 0 || rep.Reruns > 0 {
					return fmt.Errorf("case %d, the next step: %+v, %v", i, rep, err)
				}
				return buf.Close(ctx)
			})
		}
	})
}

// Three steps are in flight when a rank is lost, and the survivors interleave their calls differently.
func TestOverlappingStepsContinue(t *testing.T) {
	cfg := small(t, 3, 1, Continue)
	withBuffer(t, 3, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) (err error) {
		var hs [3]Handle
		var bs [3]batch
		start := func(i int) {
			bs[i] = randomBatch(6, uint64(w.Rank()), uint64(i), &cfg, 9)
			if err == nil {
				hs[i], err = buf.StartDispatchBatch(ctx, batchOf(buf, bs[i]))
			}
		}
		compute := func(i int) {
			var y Tensor
			if err == nil {
				err = hs[i].Recv(ctx)
			}
			if err == nil {
				y, err = hs[i].YTensor()
			}
			if err == nil {
				err = errors.Join(runExperts(buf, hs[i], y), hs[i].StartCombineTensor(ctx, y, nil))
			}
		}
		start(0)
		start(1)
		switch w.Rank() {
		case 0:
			compute(0)
			start(2)
			compute(1)
		case 1:
			start(2)
			compute(1)
			compute(0)
		default:
			return errors.Join(err, hs[1].Recv(ctx), w.Close())
		}
		compute(2)
		for _, i := range []int{2, 0, 1} {
			if err != nil {
				return err
			}
			out := outputOf(&cfg, bs[i])
			rep, err := hs[i].Result(ctx, out)
			routed, _ := hs[i].Active()
			if err != nil || rep.Active != route.All(2) || routed != route.All(3-i/2) {
				return fmt.Errorf("step %d: routed over %v: %+v, %v", i, routed, rep, err)
			}
			if err := checkOutput(buf, bs[i], out, routed, rep.Active); err != nil {
				return err
			}
		}
		return buf.Close(ctx)
	})
}

func TestRanksMustAgreeOnRoundScales(t *testing.T) {
	onRanks(t, 2, pg.Config{}, func(ctx context.Context, w *pg.World) error {
		cfg := small(t, 2, 1, Rerun)
		cfg.FP8, cfg.RoundScales = true, w.Rank() == 1
		_, err := New(ctx, w.Group, cfg)
		if m, ok := errors.AsType[*ErrMismatch](err); !ok || m.Field != "FP8" || m.Rank != 1 {
			return fmt.Errorf("only rank 1 rounds its scales: %v", err)
		}
		return nil
	})
}

func TestNewOnASubgroupAndBadConfigurations(t *testing.T) {
	onRanks(t, 3, pg.Config{}, func(ctx context.Context, w *pg.World) error {
		g, err := w.Sub(ctx, []int{0, 2}, pg.Options{})
		if err != nil || g == nil {
			return err
		}
		cfg := small(t, 2, 1, Rerun)
		other := cfg
		other.FP8 = g.Rank() == 1
		var differs *ErrMismatch
		if _, err := New(ctx, g, other); !errors.As(err, &differs) || differs.Field != "FP8" || differs.Rank != 1 {
			return fmt.Errorf("different configurations: %v", err)
		}
		other = cfg
		other.Layout = Layout(2 * g.Rank()) // rank 1 gets Padded without MaxTokens, which is invalid
		if _, err := New(ctx, g, other); err == nil || errors.As(err, new(*ErrPoisoned)) != (g.Rank() == 0) {
			return fmt.Errorf("an invalid configuration on rank 1: %v", err)
		}
		buf, err := New(ctx, g, cfg)
		if err == nil {
			_, err = checkedStep(ctx, buf, randomBatch(7, uint64(g.Rank()), 0, &cfg, 4))
		}
		if err == nil {
			err = buf.Close(ctx)
		}
		if n := len(w.Groups()); err == nil && n != 2 {
			return fmt.Errorf("%d groups are left, want the world and the subgroup", n)
		}
		return err
	})
	_, err := Open(t.Context(), newLoop(1<<16), small(t, 1, 1, Continue))
	require.ErrorContains(t, err, "needs a Buffer from New")
}

// wrapped hides that a Group is a process group, as a caller's own wrapper type would.
type wrapped struct{ Group }

func TestOneRankWrapsItsGroup(t *testing.T) {
	cfg := small(t, 2, 1, Fail)
	cfg.MaxTokens = 8
	onRanks(t, 2, pg.Config{}, func(ctx context.Context, w *pg.World) error {
		g, err := pairs(ctx, w, &cfg)
		if err != nil {
			return err
		}
		if w.Rank() == 1 {
			g = wrapped{g}
		}
		buf, err := Open(ctx, g, cfg)
		for i := 0; i < 3 && err == nil; i++ {
			_, err = checkedStep(ctx, buf, randomBatch(8, uint64(w.Rank()), uint64(i), &cfg, 8))
		}
		return err
	})
}

func TestDefaultDTypeCountsAsF32(t *testing.T) {
	cfg := small(t, 2, 1, Fail)
	cfg.MaxTokens = 8
	f32 := cfg
	f32.DType = F32
	require.NoError(t, cfg.Validate(2))
	require.Equal(t, f32.SlotBytes(2), cfg.SlotBytes(2))
	require.Equal(t, f32.DispatchBytes(2), cfg.DispatchBytes(2))
	require.Greater(t, cfg.DispatchBytes(2), 8*64*4)
}

func TestStepOverNewDoesNotAllocate(t *testing.T) {
	cfg := small(t, 1, 1, Rerun)
	withBuffer(t, 1, pg.Config{}, cfg, func(ctx context.Context, _ *pg.World, buf *Buffer) error {
		b := randomBatch(1, 0, 0, &cfg, 32)
		out, r := newOutput(&cfg, 32)
		f := compute(cfg.Hidden)
		if n := testing.AllocsPerRun(100, func() { r.rep, r.err = Step(ctx, buf, b.x, b.experts, b.weights, f, out) }); n != 0 {
			return fmt.Errorf("%v allocations a step", n)
		}
		return checkResult(&cfg, b, r)
	})
}

// FuzzSharedParts corrupts a part that refers to shared memory. Reading it must stay in bounds, and the next step must work.
func FuzzSharedParts(f *testing.F) {
	w, err := pg.Join(f.Context(), pg.Config{Size: 1, Store: rendezvous.NewMem(), ArenaBytes: 16 << 20})
	require.NoError(f, err)
	f.Cleanup(func() { _ = w.Close() })
	cfg := Config{Experts: 4, TopK: 2, Hidden: 64, Placement: mustPlace(f, 4, 1, 1)}
	buf, err := New(f.Context(), w.Group, cfg)
	require.NoError(f, err)
	for at := range 28 {
		f.Add(at%2 == 0, uint8(4*at+at%4), []byte{0xff})
		f.Add(true, uint8(headerBytes+offsetBytes+4*at), []byte{1})
	}
	b := randomBatch(1, 0, 0, &cfg, 5)
	f.Fuzz(func(t *testing.T, combine bool, at uint8, change []byte) {
		x := &buf.steps.all[0].disp.Exchange
		if combine {
			x = &buf.steps.all[0].comb.Exchange
		}
		take := x.Take
		x.Take = func(parts [][]byte) {
			part := slices.Clone(parts[0])
			for i := int(at); i < min(len(part), int(at)+len(change)); i++ {
				part[i] ^= change[i-int(at)]
			}
			binary.LittleEndian.PutUint32(part[60:], crc32.Checksum(part[:60], castagnoli))
			take([][]byte{part})
		}
		_, _ = Step(t.Context(), buf, b.x, b.experts, b.weights, compute(cfg.Hidden), &Output{Y: make([]float32, len(b.x))})
		x.Take = take
		_, err := checkedStep(t.Context(), buf, b)
		require.NoError(t, err)
	})
}

func TestHandlesKeepTheirPlacement(t *testing.T) {
	cfg := Config{Experts: 6, TopK: 2, Hidden: 8, DType: F32, Handles: 2, Placement: mustPlace(t, 6, 3, 1)}
	placements := []*route.Placement{cfg.Placement, {Experts: 6, Ranks: 3, Replicas: [][]int{{2}, {2}, {2}, {0}, {1}, {1}}, Version: 1}}
	withBuffer(t, 3, pg.Config{}, cfg, func(ctx context.Context, w *pg.World, buf *Buffer) (err error) {
		var handles [2]Handle
		b := randomBatch(1, uint64(w.Rank()), 0, &cfg, 9)
		for i := 0; i < 2 && err == nil; i++ {
			if err = buf.SetPlacement(placements[i]); err == nil {
				handles[i], err = buf.StartDispatchBatch(ctx, batchOf(buf, b))
			}
		}
		for i, h := range handles {
			if err != nil {
				break
			}
			require.NoError(t, h.Recv(ctx))
			require.Same(t, placements[i], h.Placement())
			var here []int
			for _, block := range h.Blocks() {
				here = append(here, block.Expert)
			}
			require.Equal(t, placements[i].Resident(w.Rank()), here)
			y, _ := h.YTensor()
			require.NoError(t, runExperts(h.s.b, h, y))
			out := outputOf(&buf.cfg, b)
			if _, err = buf.CombineTensor(ctx, h, y, nil, out); err == nil {
				err = checkOutput(h.s.b, b, out, route.All(3), route.All(3))
			}
			h.Release()
		}
		return err
	})
}
