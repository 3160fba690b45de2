package moe

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/elastic"
	"github.com/serry-project/serry/pg"
)

const hidden = 4

// sizes describes a model whose experts multiply each channel by a weight. No two experts or layers are alike.
type sizes struct {
	Layers, Experts, TopK, Slots int
	Arrays                       bool
	AttentionEvery               int // each such rank has no slots, and no other has requests
}

func (s sizes) isAttention(rank int) bool { return s.AttentionEvery > 0 && rank%s.AttentionEvery == 0 }

// modelOf returns an attention rank no more than it needs.
func (s sizes) modelOf(rank int, c *counters) Model {
	m := s.model(c)
	if s.isAttention(rank) {
		m.Expert, m.Weights = nil, elastic.Config{Layers: s.Layers}
	}
	return m
}

func weightsOf(layer, expert int) []float32 {
	random, w := rand.New(rand.NewPCG(uint64(layer), uint64(expert))), make([]float32, hidden)
	for i := range w {
		w[i] = 1 + random.Float32()
	}
	return w
}

// counters tell what a rank's model has done.
type counters struct{ loads, rows atomic.Int64 }

func (s sizes) model(c *counters) Model {
	m := Model{
		Shape:   ep.Config{Experts: s.Experts, TopK: s.TopK, Hidden: hidden},
		Weights: elastic.Config{Layers: s.Layers, Slots: s.Slots, RebalanceEvery: 10},
		Expert: func(_ int, weights [][]byte, rows ep.Batch, y ep.Tensor) error {
			w := ep.As[float32](slices.Concat(weights...))
			for i, x := range ep.As[float32](rows.X.Data) {
				ep.As[float32](y.Data)[i] = x * w[i%hidden]
			}
			c.rows.Add(1)
			return nil
		},
	}
	load := func(_ context.Context, layer, expert int) ([]byte, error) {
		c.loads.Add(1)
		return pg.F32(weightsOf(layer, expert)).Data, nil
	}
	if !s.Arrays {
		m.Weights.Load = load
		return m
	}
	const half = 2 * hidden // bytes
	for range s.Layers {
		m.Weights.Arrays = append(m.Weights.Arrays, [][]byte{make([]byte, s.Slots*half), make([]byte, s.Slots*half)})
	}
	m.Weights.LoadSlot = func(ctx context.Context, layer, expert, slot int) error {
		b, err := load(ctx, layer, expert)
		for i, array := range m.Weights.Arrays[layer] {
			copy(array[slot*half:], b[i*half:][:half])
		}
		return err
	}
	return m
}

// batch draws tokens that prefer the low experts.
func (s sizes) batch(random *rand.Rand, tokens int) (in ep.Batch) {
	x := make([]float32, tokens*hidden)
	for i := range x {
		x[i] = 1 + random.Float32()
	}
	for range tokens * s.TopK {
		in.Experts = append(in.Experts, min(random.Int32N(int32(s.Experts)), random.Int32N(int32(2*s.Experts))))
		in.Weights = append(in.Weights, random.Float32())
	}
	in.X = pg.F32(x)
	return in
}

// checked runs a step, and compares the bits of its sums with those of a plain loop.
func (s sizes) checked(step Step, layer int, in ep.Batch) error {
	x := ep.As[float32](in.X.Data)
	y, want := make([]float32, len(x)), make([]float32, len(x))
	if err := step(layer, in, &ep.Output{Y: y}); err != nil {
		return err
	}
	for i, e := range in.Experts {
		for channel, w := range weightsOf(layer, int(e)) {
			at := i/s.TopK*hidden + channel
			want[at] += float32(float32(x[at]*w) * in.Weights[i])
		}
	}
	if !slices.Equal(y, want) {
		return fmt.Errorf("wrong sums in layer %d: %v, want %v", layer, y, want)
	}
	return nil
}

// forward takes a batch of up to 4 tokens through all layers.
func (s sizes) forward(step Step, seed uint64) (err error) {
	random := rand.New(rand.NewPCG(seed, 0))
	tokens := random.IntN(5)
	for layer := 0; layer < s.Layers && err == nil; layer++ {
		err = s.checked(step, layer, s.batch(random, tokens))
	}
	return err
}
