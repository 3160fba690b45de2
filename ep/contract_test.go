package ep

import (
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/serry-project/serry/ep/route"
)

// The tests in this file check the package's guarantees one by one.

func wantReport(t testing.TB, cfg *Config, buf *Buffer, b batch, r *result) {
	if err := checkResult(cfg, b, r); err != nil {
		t.Errorf("rank %d: %v", buf.rank, err)
	}
}

// The expert id -1 produces no row, and its weight is not read.
func TestMinusOneIsNoExpert(t *testing.T) {
	cfg := config(t, 4, 3, 2, 4, 2, 1)
	nan := float32(math.NaN())
	w := newWorld(2, cfg.SlotBytes(2))
	all(t, w, cfg, func(ctx context.Context, buf *Buffer) {
		// The token without an expert is NaN, to show that its row is not read either.
		b := batch{x: []float32{1, 2, nan, nan}, experts: []int32{-1, 3, -1, -1, -1, -1}, weights: []float32{nan, .5, nan, nan, nan, nan}}
		r := step(ctx, buf, b)
		wantReport(t, &cfg, buf, b, r)
		if r.out[2] != 0 || r.out[3] != 0 {
			t.Errorf("a token without experts gives %v", r.out[2:])
		}
	})
}

// An id out of range gives an error with the token and the choice on its rank, and *ErrPoisoned on the others. No rank hangs.
func TestInvalidExpertFailsTheStepOnAll(t *testing.T) {
	cfg := config(t, 4, 2, 2, 4, 3, 1)
	for _, id := range []int32{4, -2, math.MaxInt32} {
		w := newWorld(3, cfg.SlotBytes(3))
		all(t, w, cfg, func(ctx context.Context, buf *Buffer) {
			b := randomBatch(1, uint64(buf.rank), 0, &cfg, 3)
			if buf.rank == 1 {
				b.experts[3] = id
			}
			out, r := newOutput(&cfg, 3)
			_, err := Step(ctx, buf, b.x, b.experts, b.weights, compute(cfg.Hidden), out)
			wantPoison(t, buf, err, 1, ReasonInvalidExpert)
			var ie *ErrInvalidExpert
			if got := errors.As(err, &ie); got != (buf.rank == 1) || got && *ie != (ErrInvalidExpert{Token: 1, K: 1, ID: id, Experts: 4}) {
				t.Errorf("rank %d: %v", buf.rank, err)
			}
			untouched(t, r)
			good := randomBatch(1, uint64(buf.rank), 1, &cfg, 3)
			wantReport(t, &cfg, buf, good, step(ctx, buf, good)) // the next step works
		})
	}
}

func wantPoison(t testing.TB, buf *Buffer, err error, rank int, reason Reason) {
	var p *ErrPoisoned
	if !errors.As(err, &p) || p.Rank != rank || p.Reason != reason {
		t.Errorf("rank %d: %v, want poison of rank %d: %v", buf.rank, err, rank, reason)
	} else if (p.Err != nil) != (buf.rank == rank) {
		t.Errorf("rank %d: its own complaint is %v", buf.rank, p.Err)
	}
}

// untouched checks that nothing was written to an output made by newOutput.
func untouched(t tester, r *result) {
	for _, v := range r.out {
		if v == v {
			t.Errorf("out was written: %v", r.out)
			return
		}
	}
}

// If a token names an expert twice, both weights count.
func TestDuplicateExpertInOneToken(t *testing.T) {
	cfg := config(t, 4, 3, 2, 4, 2, 1)
	w := newWorld(2, cfg.SlotBytes(2))
	all(t, w, cfg, func(ctx context.Context, buf *Buffer) {
		b := batch{x: []float32{1, 2}, experts: []int32{2, 2, 2}, weights: []float32{.5, .25, 2}}
		r := step(ctx, buf, b)
		wantReport(t, &cfg, buf, b, r)
		y := make([]float32, 2)
		expert(2, b.x, y)
		if want := 2.75 * y[0]; math.Abs(float64(r.out[0]-want)) > 1e-4 {
			t.Errorf("%v, want %v", r.out[0], want)
		}
	})
}

// A token is sent once to a rank that holds several of its experts, and comes out once for each.
func TestDedupIsOnlyAnEncoding(t *testing.T) {
	cfg := config(t, 4, 4, 64, 2, 1, 1)
	w := newWorld(1, cfg.SlotBytes(1))
	sizes := map[string]int{}
	w.corrupt = func(from, to int, half string, part []byte) []byte { sizes[half] = len(part); return part }
	allFromOpen(t, w, cfg, func(ctx context.Context, buf *Buffer) {
		b := randomBatch(3, 0, 0, &cfg, 2)
		copy(b.experts, []int32{0, 1, 2, 3, 0, 1, 2, 3})
		for i := range b.weights {
			b.weights[i] = 1
		}
		wantReport(t, &cfg, buf, b, step(ctx, buf, b))
	})
	if want := dispatchPart(8, 2, 256); sizes["dispatch"] != want {
		t.Errorf("dispatch part of %d bytes, want %d", sizes["dispatch"], want)
	}
}

// Lost experts are reported and dropped. With Renormalise, the live weights are scaled up. A token that loses all experts gets zeros.
func TestLossReportAndRenormalise(t *testing.T) {
	for _, renorm := range []bool{false, true} {
		cfg := config(t, 4, 2, 2, 4, 2, 1)
		cfg.Renormalise = renorm
		w := newWorld(2, cfg.SlotBytes(2))
		w.kill(1) // rank 1 holds experts 2 and 3
		all(t, w, cfg, func(ctx context.Context, buf *Buffer) {
			if l := buf.Lost(); !slices.Equal(l, []int{2, 3}) {
				t.Errorf("lost %v", l)
			}
			b := batch{x: []float32{1, 2, 3, 4, 5, 6}, experts: []int32{0, 1, 0, 2, 3, 2}, weights: []float32{.5, .5, .25, .75, .5, .5}}
			r := step(ctx, buf, b)
			wantReport(t, &cfg, buf, b, r)
			if !slices.Equal(r.missing, []uint8{0, 1, 2}) || !slices.Equal(r.mass, []float32{0, .75, 1}) || r.rep.Tainted != 2 {
				t.Errorf("missing %v, mass %v, %+v", r.missing, r.mass, r.rep)
			}
			y := make([]float32, 2)
			expert(0, b.x[2:4], y)
			if renorm && r.out[2] != y[0] || !renorm && r.out[2] != .25*y[0] {
				t.Errorf("renormalise %v: %v of %v", renorm, r.out[2], y[0])
			}
			if r.out[4] != 0 || r.out[5] != 0 {
				t.Errorf("all lost: %v", r.out[4:])
			}
		})
	}
}

// With Uncovered = Error, a batch that names a lost expert fails with that expert's id, and other batches succeed.
func TestUncoveredError(t *testing.T) {
	cfg := config(t, 4, 2, 2, 4, 3, 1)
	cfg.Uncovered = Error
	w := newWorld(3, cfg.SlotBytes(3))
	w.kill(2) // rank 2 holds expert 3
	all(t, w, cfg, func(ctx context.Context, buf *Buffer) {
		b := batch{x: []float32{1, 2}, experts: []int32{0, 1}, weights: []float32{.5, .5}}
		wantReport(t, &cfg, buf, b, step(ctx, buf, b))
		if buf.rank == 0 {
			b.experts[1] = 3
		}
		r := step(ctx, buf, b)
		wantPoison(t, buf, r.err, 0, ReasonUncovered)
		var u *ErrUncovered
		if errors.As(r.err, &u) != (buf.rank == 0) || u != nil && *u != (ErrUncovered{Token: 0, K: 1, Expert: 3}) {
			t.Errorf("rank %d: %v", buf.rank, r.err)
		}
	})
}

// The sum is accumulated in the order of the choices, and rounded after each product and each addition. The cases give different results
// otherwise.
func TestAccumulationInChoiceOrder(t *testing.T) {
	cfg := config(t, 3, 3, 1, 4, 3, 1)
	w := newWorld(3, cfg.SlotBytes(3))
	big := float32(1 << 24)
	all(t, w, cfg, func(ctx context.Context, buf *Buffer) {
		for _, c := range []struct {
			w    [3]float32
			want float32
		}{
			{[3]float32{big, 1, -big}, 0}, // (2^24 + 1) - 2^24
			{[3]float32{big, -big, 1}, 1},
			{[3]float32{1 + 1./4096, 0, 0}, 1 + 1./4096 + 1./4096}, // x equals the weight here, and their product must be rounded
		} {
			x := float32(1)
			if c.w[1] == 0 {
				x = 1 + 1./4096 // x*w = 1 + 2/4096 + 1/2^24; rounding drops the last term, which a fused multiply-add would keep
			}
			out := &Output{Y: make([]float32, 1)}
			_, err := Step(ctx, buf, []float32{x}, []int32{2, 0, 1}, c.w[:], func(h Handle, y []float32) error { copy(y, h.X()); return nil }, out)
			if err != nil || out.Y[0] != c.want {
				t.Errorf("%v gives %v, want %v (%v)", c.w, out.Y[0], c.want, err)
			}
		}
	})
}

// The output is bit-identical for any world size and placement, and when a step is repeated.
func TestSameBitsForAnyWorldSize(t *testing.T) {
	const tokens = 24
	cfg := config(t, 7, 3, 5, tokens, 1, 1)
	whole := randomBatch(11, 0, 0, &cfg, tokens)
	want, _, _ := oracle(&cfg, whole, nil)
	for n := 1; n <= 5; n++ {
		for replicas := 1; replicas <= min(n, 3); replicas++ {
			c := config(t, 7, 3, 5, tokens, n, replicas)
			perm := rand.New(rand.NewPCG(uint64(n), uint64(replicas))).Perm(n)
			for _, l := range c.Placement.Replicas { // any other placement must give the same bits
				for i := range l {
					l[i] = perm[l[i]]
				}
			}
			got := make([]float32, tokens*5)
			w := newWorld(n, c.SlotBytes(n))
			all(t, w, c, func(ctx context.Context, buf *Buffer) {
				from, to := tokens*buf.rank/n, tokens*(buf.rank+1)/n
				b := batch{whole.x[from*5 : to*5], whole.experts[from*3 : to*3], whole.weights[from*3 : to*3]}
				for range 2 {
					if _, err := Step(ctx, buf, b.x, b.experts, b.weights, compute(5), &Output{Y: got[from*5 : to*5]}); err != nil {
						panic(err)
					}
				}
			})
			if err := sameBits(got, want); err != nil {
				t.Errorf("%d ranks, %d replicas: %v", n, replicas, err)
			}
		}
	}
}

// Identity experts, with weights that sum to 1, return small whole numbers unchanged.
func TestIdentityGivesTheInputBack(t *testing.T) {
	for n := 1; n <= 5; n++ {
		cfg := config(t, 8, 4, 6, 9, n, min(2, n))
		w := newWorld(n, cfg.SlotBytes(n))
		all(t, w, cfg, func(ctx context.Context, buf *Buffer) {
			r := rand.New(rand.NewPCG(5, uint64(buf.rank)))
			x, ids, ws := make([]float32, 9*6), make([]int32, 9*4), make([]float32, 9*4)
			for i := range x {
				x[i] = float32(r.IntN(2001) - 1000)
			}
			for i := range ids {
				ids[i], ws[i] = int32(r.IntN(8)), [...]float32{.5, .25, .125, .125}[i%4]
			}
			out := &Output{Y: make([]float32, len(x))}
			if _, err := Step(ctx, buf, x, ids, ws, func(h Handle, y []float32) error { copy(y, h.X()); return nil }, out); err != nil {
				panic(err)
			}
			if err := sameBits(out.Y, x); err != nil {
				t.Errorf("rank %d: %v", buf.rank, err)
			}
		})
	}
}

// The loss of a rank that has neither tokens nor experts changes nothing.
func TestLossOfAnIdleRankChangesNothing(t *testing.T) {
	cfg := config(t, 4, 2, 3, 4, 2, 1)
	cfg.Placement = &route.Placement{Experts: 4, Ranks: 3, Replicas: cfg.Placement.Replicas}
	in := func(rank, step int) batch { return randomBatch(9, uint64(rank), 0, &cfg, (2-rank)*2) }
	w := newWorld(3, cfg.SlotBytes(3))
	w.killAt(2, 2, "combine.before")
	for res := range w.steps(t, cfg, 3, in) {
		for i := range res {
			for r := range 2 {
				if err := checkResult(&cfg, in(r, i), res[i][r]); err != nil {
					t.Error(err)
				}
				if err := sameBits(res[i][r].out, res[0][r].out); err != nil || res[i][r].rep.Tainted != 0 {
					t.Errorf("step %d: %v", i, err)
				}
			}
		}
	}
}

// A step works with zero tokens on one rank, and on all ranks.
func TestZeroTokens(t *testing.T) {
	cfg := config(t, 4, 2, 3, 4, 3, 2)
	w := newWorld(3, cfg.SlotBytes(3))
	all(t, w, cfg, func(ctx context.Context, buf *Buffer) {
		for i, tokens := range [][3]int{{0, 4, 2}, {0, 0, 0}, {1, 0, 0}} {
			b := randomBatch(2, uint64(buf.rank), uint64(i), &cfg, tokens[buf.rank])
			wantReport(t, &cfg, buf, b, step(ctx, buf, b))
		}
		if _, err := Step(ctx, buf, nil, nil, nil, compute(3), nil); err != nil {
			t.Error(err)
		}
	})
}

// More than MaxTokens tokens give an error on their rank and *ErrPoisoned on the others. The next step works.
func TestTooManyTokensFailsTheStepOnAll(t *testing.T) {
	cfg := config(t, 4, 2, 3, 4, 3, 2)
	w := newWorld(3, cfg.SlotBytes(3))
	all(t, w, cfg, func(ctx context.Context, buf *Buffer) {
		n := 4
		if buf.rank != 0 {
			n = 4 + buf.rank // two ranks exceed the limit, and all errors must name the lower one
		}
		b := randomBatch(2, uint64(buf.rank), 0, &cfg, n)
		_, err := buf.Dispatch(ctx, b.x, b.experts, b.weights)
		var tm *ErrTooManyTokens
		if errors.As(err, &tm) != (buf.rank != 0) || tm != nil && *tm != (ErrTooManyTokens{Tokens: n, Max: 4}) {
			t.Errorf("rank %d: %v", buf.rank, err)
		}
		var p *ErrPoisoned
		if !errors.As(err, &p) || p.Rank != 1 || p.Reason != ReasonTooManyTokens || p.A != 5 || p.B != 4 {
			t.Errorf("rank %d: %v", buf.rank, err)
		}
		if !strings.Contains(err.Error(), "rank 1 failed the step: too many tokens (5, at most 4)") {
			t.Error(err)
		}
		good := randomBatch(2, uint64(buf.rank), 1, &cfg, 4)
		wantReport(t, &cfg, buf, good, step(ctx, buf, good))
	})
}

// Without MaxTokens, a batch may have any length that fits in the staging buffer.
func TestRaggedWithoutMaxTokens(t *testing.T) {
	cfg := config(t, 4, 1, 8, 0, 2, 1)
	w := newWorld(2, 4096)
	allFromOpen(t, w, cfg, func(ctx context.Context, buf *Buffer) {
		for i, n := range []int{3, 40, 0, 90} {
			if buf.rank == 1 {
				n /= 3
			}
			b := randomBatch(4, uint64(buf.rank), uint64(i), &cfg, n)
			wantReport(t, &cfg, buf, b, step(ctx, buf, b))
		}
		b := randomBatch(4, uint64(buf.rank), 9, &cfg, 200)
		r := step(ctx, buf, b)
		var tm *ErrTooManyTokens
		if !errors.As(r.err, &tm) || tm.Bytes <= 4096 || tm.Slot != 4096 {
			t.Error(r.err)
		}
	})
}

// If a rank receives too many rows, it gets an error and the others get *ErrPoisoned. The result is never truncated.
func TestOverflowAtTheReceiver(t *testing.T) {
	cfg := config(t, 4, 1, 2, 8, 2, 1)
	cfg.MaxRows = 10
	w := newWorld(2, cfg.SlotBytes(2))
	all(t, w, cfg, func(ctx context.Context, buf *Buffer) {
		b := randomBatch(4, uint64(buf.rank), 0, &cfg, 8)
		for i := range b.experts {
			b.experts[i], b.weights[i] = 3, 1 // send all rows to rank 1
		}
		h, err := buf.Dispatch(ctx, b.x, b.experts, b.weights)
		if err != nil || h.Rows() != 0 {
			t.Errorf("%d rows, %v", h.Rows(), err)
		}
		defer h.Release()
		out, r := newOutput(&cfg, 8)
		_, err = buf.Combine(ctx, h, nil, out)
		wantPoison(t, buf, err, 1, ReasonOverflow)
		untouched(t, r)
		var o *ErrOverflow
		if errors.As(err, &o) != (buf.rank == 1) || o != nil && *o != (ErrOverflow{Rows: 16, Max: 10}) {
			t.Errorf("rank %d: %v", buf.rank, err)
		}
	})
}

// New and Open compare every field of the Config, and all ranks return the same error for a mismatch.
func TestMismatchNamesRankAndField(t *testing.T) {
	base := config(t, 4, 2, 4, 8, 3, 1)
	for field, change := range map[string]func(c *Config){
		"Experts":     func(c *Config) { c.Experts = 5; c.Placement = mustPlace(t, 5, 3, 1) },
		"TopK":        func(c *Config) { c.TopK = 1 },
		"Hidden":      func(c *Config) { c.Hidden = 2 },
		"DType":       func(c *Config) { c.DType = BF16 },
		"MaxTokens":   func(c *Config) { c.MaxTokens = 7 },
		"Policy":      func(c *Config) { c.Policy = Fail },
		"Uncovered":   func(c *Config) { c.Uncovered = Error },
		"Renormalise": func(c *Config) { c.Renormalise = true },
		"Layout":      func(c *Config) { c.Layout = ExpertMajor },
		"MaxRows":     func(c *Config) { c.MaxRows = 3 },
		"Placement":   func(c *Config) { c.Placement = mustPlace(t, 4, 3, 2) },
	} {
		w := newWorld(3, 2*base.SlotBytes(3))
		var mu sync.Mutex
		var errs []string
		for run := range w.runners() {
			run(t, func(_ context.Context, rank int, open opener) {
				c := base
				if rank == 1 {
					change(&c)
				}
				_, err := open(c)
				var m *ErrMismatch
				if !errors.As(err, &m) || m.Rank != 1 || m.Field != field {
					t.Errorf("%s: rank %d: %v", field, rank, err)
					return
				}
				mu.Lock()
				defer mu.Unlock()
				errs = append(errs, err.Error())
			})
		}
		if len(slices.Compact(errs)) != 1 {
			t.Errorf("not alike: %q", errs)
		}
	}
}

// A rank with an invalid configuration reports the problem, and the others report its rank.
func TestInvalidConfigurationOnOneRank(t *testing.T) {
	base := config(t, 4, 2, 4, 8, 3, 1)
	w := newWorld(3, base.SlotBytes(3))
	for run := range w.runners() {
		run(t, func(_ context.Context, rank int, open opener) {
			c := base
			if rank == 2 {
				c.Hidden, c.TopK, c.Placement, c.DType = 0, 0, nil, 77
			}
			_, err := open(c)
			if rank == 2 {
				for _, s := range []string{"Hidden is 0", "TopK is 0", "no placement", "DType"} {
					if !strings.Contains(err.Error(), s) {
						t.Errorf("%q misses %q", err, s)
					}
				}
				return
			}
			var p *ErrPoisoned
			if !errors.As(err, &p) || p.Rank != 2 || p.Reason != ReasonConfig {
				t.Error(err)
			}
		})
	}
}

// Open rejects a staging buffer that is too small for a dispatch or for an even load, and more handles than the group's depth.
func TestOpenNeedsRoom(t *testing.T) {
	cfg := config(t, 4, 2, 64, 64, 2, 1)
	for _, c := range []struct {
		slot, handles int
		want          string
	}{
		{100, 0, "Open alone needs"}, {4096, 0, "DispatchBytes"}, {cfg.DispatchBytes(2) - 16, 0, "DispatchBytes"},
		{cfg.SlotBytes(2), 5, "Handles is 5, the group's depth is 4"},
	} {
		w := newWorld(2, c.slot)
		w.each(t, []int{0, 1}, func(ctx context.Context, g *fakeGroup) {
			bad := cfg
			bad.Handles = c.handles
			if _, err := Open(ctx, g, bad); err == nil || !strings.Contains(err.Error(), c.want) {
				t.Errorf("slot of %d: %v, want %q", c.slot, err, c.want)
			}
		})
	}
}

// Each waiting call returns promptly when its context ends.
func TestCancellation(t *testing.T) {
	cfg := config(t, 4, 2, 3, 4, 2, 1)
	w := newWorld(2, cfg.SlotBytes(2))
	gate := make(chan struct{})
	allFromOpen(t, w, cfg, func(ctx context.Context, buf *Buffer) {
		b := randomBatch(4, uint64(buf.rank), 0, &cfg, 4)
		out, r := newOutput(&cfg, 4)
		if buf.rank == 1 { // rank 1 is late for both halves
			<-gate
			h, err := buf.Dispatch(ctx, b.x, b.experts, b.weights)
			if err != nil {
				panic(err)
			}
			<-gate
			y := make([]float32, h.Rows()*3)
			if err := compute(3)(h, y); err != nil {
				panic(err)
			}
			r.rep, r.err = buf.Combine(ctx, h, y, out)
			if r.err != nil {
				panic(r.err)
			}
			h.Release()
			return
		}
		h, err := buf.StartDispatch(ctx, b.x, b.experts, b.weights)
		if err != nil {
			panic(err)
		}
		late := func(what string, f func(ctx context.Context) error) {
			begin := time.Now()
			short, cancel := context.WithTimeout(ctx, 5*time.Millisecond)
			defer cancel()
			if err := f(short); !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("%s: %v", what, err)
			}
			if d := time.Since(begin); d > 5*time.Second {
				t.Errorf("%s took %v", what, d)
			}
			gate <- struct{}{}
			if err := f(ctx); err != nil { // with the fake group, an ended context ends only the wait, so the call can be repeated
				t.Errorf("%s, again: %v", what, err)
			}
		}
		late("Recv", h.Recv)
		y := make([]float32, h.Rows()*3)
		if err := compute(3)(h, y); err != nil {
			panic(err)
		}
		if err := h.StartCombine(ctx, y); err != nil {
			panic(err)
		}
		late("Result", func(ctx context.Context) (err error) { r.rep, err = h.Result(ctx, out); return err })
		h.Release()
		wantReport(t, &cfg, buf, b, r)
	})
}

// Padding rows are never read, nor are the rows of tokens without an expert. The test fills both with NaN.
func TestPaddingIsNeverRead(t *testing.T) {
	cfg := config(t, 6, 2, 3, 5, 2, 1)
	cfg.Layout, cfg.Align = ExpertMajor, 16
	w := newWorld(2, cfg.SlotBytes(2))
	all(t, w, cfg, func(ctx context.Context, buf *Buffer) {
		b := randomBatch(8, uint64(buf.rank), 0, &cfg, 5)
		b.experts[4], b.experts[5] = -1, -1
		for i := range 3 {
			b.x[2*3+i] = float32(math.NaN())
		}
		padded := 0
		out, r := newOutput(&cfg, 5)
		r.rep, r.err = Step(ctx, buf, b.x, b.experts, b.weights, func(h Handle, y []float32) error {
			if h.Rows()%16 != 0 {
				t.Errorf("%d rows", h.Rows())
			}
			for _, e := range h.RowExpert() {
				if e < 0 {
					padded++
				}
			}
			return compute(3)(h, y)
		}, out)
		wantReport(t, &cfg, buf, b, r)
		if padded == 0 {
			t.Error("no padding")
		}
		for _, v := range r.out {
			if v != v {
				t.Fatal("NaN got out")
			}
		}
	})
}
