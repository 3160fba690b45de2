package chaos

import (
	"encoding/binary"
	"math"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/pg"
)

// The shape of the steps of package ep. Every rank holds every expert, so no loss changes a bit. That holds in the layout PerRank too,
// because the sum of two f32 terms does not depend on who adds them.
const (
	epExperts = 8
	epTopK    = 2
	epHidden  = 8
	epTokens  = 24
	epSlot    = 64 << 10
)

// layer is a rank's state for the steps of package ep.
type layer struct {
	buf  *ep.Buffer
	mass []float32
}

// openEP opens the Buffer of group E. Half of the worlds use ep.New. The others use ep.Open, unless they are in GPU memory.
func (r *rank) openEP(joining bool) error {
	g := r.groups["E"]
	if g == nil {
		return nil
	}
	place, err := route.Contiguous(epExperts, r.Ranks, r.Ranks)
	if err != nil {
		return err
	}
	place.Spread = true // otherwise no row would leave its rank
	cfg := ep.Config{Experts: epExperts, TopK: epTopK, Hidden: epHidden, MaxTokens: epTokens, Placement: place, Policy: ep.Rerun, Joining: joining}
	if r.prog.Seed%4 == 0 {
		cfg.Layout = ep.PerRank
	}
	r.ep = &layer{mass: make([]float32, epTokens)}
	if r.gpu != nil {
		cfg.GPU, cfg.Device = true, r.gpu.stream.Device().Ordinal
	}
	if r.prog.Seed%2 == 0 || cfg.GPU {
		r.ep.buf, err = ep.New(r.ctx, g, cfg)
	} else {
		//lint:ignore SA1019 The guarantees must hold for programs that still call it.
		r.ep.buf, err = ep.Open(r.ctx, ep.FromGroup(g), cfg)
	}
	return err
}

// batch returns a rank's input to a step: rows, experts and weights.
func (o *op) batch(rank int) (x []float32, experts []int32, w []float32) {
	h := mix(uint64(o.Step)<<32 | uint64(o.At)<<16 | uint64(rank))
	draw := func() uint64 { h = mix(h); return h }
	tokens := 1 + (o.N+rank)%epTokens
	x, experts, w = make([]float32, tokens*epHidden), make([]int32, tokens*epTopK), make([]float32, tokens*epTopK)
	for i := range x {
		x[i] = float32(int32(draw())) / (1 << 29)
	}
	for t := range tokens {
		at := draw()
		for k := range epTopK {
			experts[t*epTopK+k] = int32((at + uint64(3*k)) % epExperts)
			w[t*epTopK+k] = 1 / float32(2+draw()%5)
		}
	}
	return x, experts, w
}

// factor returns the number by which an expert multiplies its rows. Each expert has a different one.
func factor(e int32) float32 { return 1 + float32(e)/8 }

// stepped returns a rank's expected output of a step.
func (o *op) stepped(rank int) []byte {
	x, experts, w := o.batch(rank)
	var out []byte
	for t := range len(x) / epHidden {
		for i := range epHidden {
			y := float32(0)
			for k := range epTopK {
				y += float32(w[t*epTopK+k] * float32(factor(experts[t*epTopK+k])*x[t*epHidden+i]))
			}
			out = binary.LittleEndian.AppendUint32(out, math.Float32bits(y))
		}
	}
	return out
}

// weightedExperts computes the results in the layout PerRank. A rank holds all experts, so an expert's local index is its id.
func weightedExperts(y, x []float32, experts []int32, weights []float32) {
	clear(y)
	for j, e := range experts {
		for i := j / epTopK * epHidden; e >= 0 && i < (j/epTopK+1)*epHidden; i++ {
			y[i] += float32(weights[j] * float32(factor(e)*x[i]))
		}
	}
}

func (r *rank) epStep(o *op) error {
	if r.ep == nil {
		return nil
	}
	x, experts, w := o.batch(r.w.Rank())
	y := make([]float32, len(x))
	e := r.event(o)
	r.issue(e)
	in, out := r.gpu.upload(pg.F32(x).Data), r.gpu.upload(pg.F32(y).Data)
	rep, err := ep.Step(r.ctx, r.ep.buf, ep.As[float32](in.device), experts, w, func(h ep.Handle, y []float32) error {
		x := h.X()
		if r.gpu != nil { // the experts run on the host
			results := pg.F32(y).Data
			x, y = ep.As[float32](r.gpu.read(h.XTensor().Data)), make([]float32, len(y))
			defer r.gpu.copy(results, pg.F32(y).Data)
		}
		for _, b := range h.Blocks() {
			f := factor(int32(b.Expert))
			for i := b.Offset * epHidden; i < (b.Offset+b.Count)*epHidden; i++ {
				y[i] = f * x[i]
			}
		}
		if r.ep.buf.Config().Layout == ep.PerRank {
			weightedExperts(y, x, h.TopKExperts(), h.TopKWeights())
		}
		return nil
	}, &ep.Output{Y: ep.As[float32](out.device), LostMass: r.ep.mass[:len(x)/epHidden]})
	r.gpu.download(in, out)
	var b []byte
	for _, v := range y {
		b = binary.LittleEndian.AppendUint32(b, math.Float32bits(v))
	}
	return r.end(&e, pg.Result{Seq: rep.Seq, Epoch: rep.Epoch, Active: slots.Set(rep.Active)}, err, sum(b))
}
