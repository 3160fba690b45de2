package sim

import (
	"context"
	"errors"
	"math"
	"slices"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/pg"
)

// Some worlds run steps of package ep on a Buffer over the whole world.
const (
	epGroup  = 2 // names the Buffer in histories; no real group has this id
	epTopK   = 2
	epHidden = 16
	epTokens = 300 // the most tokens in a step; this many do not fit in one staging buffer
)

// addExperts turns some operations into steps, in one world in four, and in half of those that can have relays. It draws from the seed
// alone, so that the other worlds do not depend on it.
func (w *World) addExperts() {
	x := mix(w.Seed ^ 0xe9)
	mayRelay := len(w.hosts) > 1 && len(w.hosts) < w.size && !w.onlyTCP
	if x%4 != 0 && (x%4 != 1 || !mayRelay) {
		return
	}
	w.experts = &ep.Config{Experts: 2 * w.capacity, TopK: epTopK, Hidden: epHidden, Policy: ep.Policy(x >> 8 % 3)}
	if x>>16%3 == 0 {
		w.experts.Layout = ep.PerRank
	}
	fewest := 0 // the smallest number of tokens in a step
	if mayRelay && x>>24%8 != 0 {
		w.kinds[0].Plan, fewest = plan.TwoLevel, 24 // with fewer tokens, a relay would rarely save a row
		if x>>32%2 == 0 {
			w.experts.Layout, w.kinds[0].AnyOrder = ep.PerRank, true
		}
		if x>>40%2 == 0 { // only this policy uses the sums that are repeated after the loss of a relay
			w.experts.Policy = ep.Continue
		}
	}
	first := slices.IndexFunc(w.steps, func(st step) bool { return st.op == history.Barrier })
	w.steps = slices.Insert(w.steps, first, step{op: history.Step, opens: true})
	for i := first + 2; i < len(w.steps); i++ {
		if st := &w.steps[i]; st.op < history.Step && !st.async && mix(x+uint64(i))%3 != 0 {
			*st = step{op: history.Step, n: min(max(st.n, fewest), epTokens), inPlace: st.inPlace, cut: int(mix(x-uint64(i)) % 3)}
			st.layer = i % epLayers
		}
	}
}

func (p *proc) placement() *route.Placement {
	ranks := p.seat.World.Size()
	place, err := route.Contiguous(p.w.experts.Experts, ranks, min(2, ranks))
	if err != nil {
		panic(err)
	}
	place.Spread = true
	return place
}

// openExperts creates the Buffer, or in a replacement opens the inherited one. It returns false if the process is no longer a member.
func (p *proc) openExperts(ctx context.Context) bool {
	cfg := *p.w.experts
	cfg.Placement = p.placement()
	var err error
	p.prog.experts, err = ep.New(ctx, p.seat.World.Group, cfg)
	if err != nil && outcome(err) != history.Failed {
		p.ends(err)
		return false
	}
	p.note(history.Event{Kind: history.Made, Group: epGroup, Set: route.All(p.w.capacity)})
	return true
}

// hasExperts reports whether a replacement was given the groups of a Buffer.
func (p *proc) hasExperts() bool {
	n := 0
	for _, g := range p.seat.World.Groups() {
		if g.Options().SlotBytes > arenaBytes {
			n++
		}
	}
	return n == 2
}

// tokens is a process's batch for a call: small integers and powers of two, so that every sum is exact in any order.
func (p *proc) tokens(st *step, call uint64) (x []float32, experts []int32, weights []float32) {
	draw := func(salt, j int) uint64 { return element(p.slot, p.inc, call, salt, j) >> 8 }
	n := st.n - int(draw(0, 0)%2)
	for j := range n * epHidden {
		x = append(x, float32(1+draw(1, j)%1000))
	}
	for j := range n * epTopK {
		experts = append(experts, int32(draw(2, j)%uint64(p.w.experts.Experts+1))-1)
		weights = append(weights, float32(int(1)<<(draw(3, j)%3)))
	}
	return x, experts, weights
}

// expertStep runs one dispatch and combine. If st.cut is 0, a barrier of the world runs between them. If st.inPlace is set, the results
// overwrite the received rows. It returns false if the process is no longer a member.
func (p *proc) expertStep(ctx context.Context, st *step) bool {
	buf, world := p.prog.experts, p.seat.World.Group
	if st.opens {
		return p.openExperts(ctx)
	}
	e := history.Event{Kind: history.Issue, Op: history.Step, Group: epGroup, Call: p.call(), N: uint32(st.layer)}
	x, experts, weights := p.tokens(st, e.Call)
	y := make([]float32, len(x))
	var h ep.Handle
	var rep ep.Report
	var err error
	if buf != nil {
		p.note(e)
		h, err = p.dispatch(ctx, st.layer, x, experts, weights)
		defer h.Release()
	}
	if o := outcome(err); st.cut == 0 && (o == history.OK || o == history.Failed) {
		barrier := &step{op: history.Barrier}
		p.note(history.Event{Kind: history.Issue, Op: barrier.op, Group: world.ID(), Call: e.Call})
		if res, err := world.Barrier(ctx); !p.returned(barrier, world, e.Call, res, 0, err) {
			return false
		}
	}
	if buf == nil {
		return true
	}
	if err == nil {
		rep, err = p.compute(ctx, h, st.layer, st.inPlace, y)
	}
	p.checkIdle()
	routed, version := h.Active()
	if err == nil && !slices.Equal(y, p.wantTokens(st.layer, x, experts, weights, routed, rep.Active)) {
		p.w.violate("P2", "%v: step %x, routed over %v and combined from %v, differs from the reference", p, e.Call, routed, rep.Active)
	}
	if mismatch, ok := errors.AsType[*ep.ErrMismatch](err); ok {
		p.w.checkMismatch(routed, mismatch)
	}
	p.recordViews()
	e.Kind, e.Outcome, e.Seq, e.Epoch, e.Set = history.Return, outcome(err), version<<32|rep.Seq, rep.Epoch, rep.Active
	if lost := (*ep.RankLost)(nil); errors.As(err, &lost) {
		e.Epoch, e.Set = lost.Epoch, slots.Of(lost.Lost...)
	} else if err != nil {
		explain(&e, err)
	}
	p.note(e)
	p.w.progress(st, e.Call)
	switch e.Outcome {
	case history.OK, history.RankLost, history.OutOfStep:
	case history.Failed:
		p.prog.experts = nil
	default:
		p.ends(err)
		return false
	}
	return true
}

// dispatch starts a step of a layer, and waits for its rows. The caller releases the handle, also after an error.
func (p *proc) dispatch(ctx context.Context, layer int, x []float32, experts []int32, weights []float32) (ep.Handle, error) {
	buf := p.prog.experts
	if buf.Config().Placement.Ranks != p.seat.World.Size() {
		_ = buf.SetPlacement(p.placement()) // if this fails, so does the dispatch
	}
	if p.w.slips.numbered {
		buf.SetLayer(layer)
	}
	h, err := buf.StartDispatch(ctx, x, experts, weights)
	if err == nil {
		err = h.Recv(ctx)
	}
	return h, err
}

// compute has expert e multiply its rows by layer+e+1, and combines them.
func (p *proc) compute(ctx context.Context, h ep.Handle, layer int, inPlace bool, out []float32) (ep.Report, error) {
	buf := p.prog.experts
	x, y, local := h.X(), h.X(), buf.Experts()
	if !inPlace {
		t, err := h.YTensor()
		if err != nil {
			return ep.Report{}, h.Fail(ctx, err)
		}
		y = ep.As[float32](t.Data)
	}
	for row := range h.Rows() {
		var factor float32
		if p.w.experts.Layout != ep.PerRank {
			factor = float32(layer + int(h.RowExpert()[row]) + 1)
		}
		for k := row * epTopK; k < min((row+1)*epTopK, len(h.TopKExperts())); k++ {
			if l := h.TopKExperts()[k]; l >= 0 {
				factor += h.TopKWeights()[k] * float32(layer+local[l]+1)
			}
		}
		for i := row * epHidden; i < (row+1)*epHidden; i++ {
			y[i] = factor * x[i]
		}
	}
	for i := range out {
		out[i] = float32(math.NaN())
	}
	return buf.CombineTensor(ctx, h, pg.F32(y), nil, &ep.Output{Y: out})
}

// wantTokens returns the expected output of a batch that was routed over the ranks in routed, of which those in answered returned results.
func (p *proc) wantTokens(layer int, x []float32, experts []int32, weights []float32, routed, answered route.Ranks) []float32 {
	place, y := p.prog.experts.Config().Placement, make([]float32, len(x))
	for j, e := range experts {
		if e < 0 {
			continue
		}
		if owner := place.Owner(int(e), routed, p.slot); owner < 0 || !answered.Has(owner) {
			continue
		}
		for i := j / epTopK * epHidden; i < (j/epTopK+1)*epHidden; i++ {
			y[i] += weights[j] * float32(layer+int(e)+1) * x[i]
		}
	}
	return y
}
