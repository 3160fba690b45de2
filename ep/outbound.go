package ep

import (
	"math"
	"slices"

	"github.com/serry-project/serry/ep/internal/relay"
	"github.com/serry-project/serry/ep/route"
)

// outbound holds this rank's own batch in one step: a copy of its tokens, and their routing. It belongs to the step.
type outbound struct {
	b        *Buffer
	tokens   int
	experts  []int32
	renumber []int32   // Batch.Renumber
	owners   []int32   // Batch.Owners
	weights  []float32 // the weights as the caller passed them
	weighted bool      // weights has been set
	reused   *Routing
	detours  bool        // the step follows the placement's Shares
	own      route.Table // for a step that cannot use its Buffer's tables
	plan     route.Plan
	skip     []uint8 // CombineOptions.Skip

	crossings relay.Crossings
	returning *relay.Hosts // if the results are added within each host first: the ranks whose results return; otherwise nil

	mem  rowMemory
	rows table

	effective  []float32 // the weights after renormalisation
	dispatched []float32 // for each token, the sum of the weights whose experts were live at dispatch; used only for PerRank with Renormalise
}

// copyRouting copies the ids and the weights of a validated batch, which must be on the host.
func (o *outbound) copyRouting(in *Batch) {
	o.reused, o.owners = in.Routing, append(o.owners[:0], in.Owners...)
	o.copyExperts(in)
	o.weights, o.weighted = append(o.weights[:0], in.Weights...), len(in.Weights) == len(o.experts)
	if !o.weighted && o.b.cfg.Layout == PerRank {
		for range o.experts {
			o.weights = append(o.weights, 1)
		}
		o.weighted = true
	}
}

// copyExperts sets o.experts from a batch whose ids are on the host.
func (o *outbound) copyExperts(in *Batch) {
	o.renumber, o.experts = append(o.renumber[:0], in.Renumber...), grow(o.experts, in.entries())
	switch {
	case in.Experts64 != nil:
		for i, id := range in.Experts64 {
			o.experts[i] = o.expertOf(id)
		}
	case len(o.renumber) > 0:
		for i, id := range in.Experts {
			o.experts[i] = o.expertOf(int64(id))
		}
	default:
		copy(o.experts, in.Experts)
	}
}

// expertOf converts one of the caller's ids. An id that is out of range stays so.
func (o *outbound) expertOf(id int64) int32 {
	switch {
	case id < 0 || len(o.renumber) == 0:
	case id < int64(len(o.renumber)):
		return o.renumber[id]
	default:
		id = max(id, int64(o.b.cfg.Experts))
	}
	return int32(min(max(id, math.MinInt32), math.MaxInt32))
}

// route computes where each entry of the batch goes. If it fails, it also returns the Reason and the two details that the other ranks are
// told.
func (o *outbound) route() (reason Reason, a, b uint32, err error) {
	c := &o.b.cfg
	table, lost := o.chooseTable(), route.Ranks{}
	if r := o.reused; r != nil {
		lost = r.active.Minus(o.b.routes.active)
		joined := o.b.routes.active.Minus(r.active)
		if r.placement != o.b.plDigest || !joined.Empty() || !lost.Empty() && (c.Policy != Continue || r.policy != Continue) {
			return ReasonStaleRouting, 0, 0, ErrStaleRouting
		}
		if !lost.Empty() { // rows for a lost rank are dropped rather than rerouted, because a reused Routing fixes what every other rank receives
			p := c.Placement
			if !o.detours {
				p = withoutShares(p)
			}
			table = &o.own
			table.Reset(p, r.active, o.b.rank)
		}
	}
	if len(o.owners) > 0 {
		o.own.Override(table, o.owners, o.b.routes.active.Or(lost))
		table = &o.own
	}
	if err := o.plan.Build(table, o.tokens, c.TopK, o.experts); err != nil {
		var id uint32
		if ie, ok := err.(*ErrInvalidExpert); ok {
			id = uint32(ie.ID)
		}
		return ReasonInvalidExpert, id, uint32(c.Experts - 1), err
	}
	if c.Uncovered == Error && o.plan.Missing > 0 {
		for i, owner := range o.plan.Owner {
			if owner == route.Lost {
				e := &ErrUncovered{Token: i / c.TopK, K: i % c.TopK, Expert: int(o.experts[i])}
				return ReasonUncovered, uint32(e.Expert), 0, e
			}
		}
	}
	if c.Layout == PerRank {
		copy(As[float32](o.rows[tensorWeights]), o.effectiveWeights())
		if c.Renormalise {
			o.dispatched = grow(o.dispatched, o.tokens)
			for t := range o.dispatched {
				o.dispatched[t] = o.liveWeight(t)
			}
		}
	}
	if !lost.Empty() {
		o.markLost(lost)
	}
	return ReasonNone, 0, 0, nil
}

// effectiveWeights returns the weights, renormalised over the live experts if the Config says so.
func (o *outbound) effectiveWeights() []float32 {
	if !o.b.cfg.Renormalise || o.plan.Missing == 0 {
		return o.weights
	}
	o.effective = append(o.effective[:0], o.weights...)
	o.plan.Renormalise(o.effective)
	return o.effective
}

// liveWeight is the sum of a token's weights whose experts are live, in the order of k.
func (o *outbound) liveWeight(token int) (sum float32) {
	for i := token * o.plan.TopK; i < (token+1)*o.plan.TopK; i++ {
		if o.plan.Owner[i] >= 0 {
			sum += o.weights[i]
		}
	}
	return sum
}

// markLost marks the entries that were routed to these ranks as lost.
func (o *outbound) markLost(ranks route.Ranks) {
	for i, owner := range o.plan.Owner {
		if owner >= 0 && ranks.Has(int(owner)) {
			o.plan.Owner[i] = route.Lost
			o.plan.Missing++
		}
	}
}

// routedBy reports whether ids is nil, or equals the expert ids that were dispatched.
func (o *outbound) routedBy(ids []int64) bool {
	return ids == nil || slices.EqualFunc(ids, o.experts, func(a int64, b int32) bool { return o.expertOf(a) == b })
}

// expected returns the number of result rows that must come back from a rank.
func (o *outbound) expected(rank int) int {
	if c := o.summedAt(rank); c != nil {
		if o.returning.Relay(o.b.rank, o.returning.Of(rank)) == rank {
			return c.Rows
		}
		return 0
	}
	if o.b.cfg.Layout == PerRank {
		return o.plan.TokenCount(rank)
	}
	return o.plan.Count(rank)
}

// summedAt returns the crossing to a rank's host if a relay there adds up the host's results, and otherwise nil.
func (o *outbound) summedAt(rank int) *relay.Crossing {
	if o.returning == nil {
		return nil
	}
	return o.crossings.To(rank)
}

// putEntries writes the index of the part for a rank.
func (o *outbound) putEntries(dst []byte, rank int) {
	topK := uint32(o.b.cfg.TopK)
	for i, id := range o.plan.Rows(rank) {
		entry{token: uint32(id) / topK, k: uint16(uint32(id) % topK), exp: uint16(o.experts[id])}.put(dst[i*entryBytes:])
	}
}

// putRows writes the tokens that go to a rank, and returns the number of bytes.
func (o *outbound) putRows(dst []byte, rank int) (at int) {
	o.eachRow(rank, func(row []byte) { at += copy(dst[at:at+len(row)], row) })
	return at
}

// eachRow calls f for each token that goes to a rank, only once for each. It goes through one tensor after the other, and leaves out those
// that are on a GPU.
func (o *outbound) eachRow(rank int, f func(row []byte)) {
	for i, size := range o.b.format {
		if len(o.rows[i]) == 0 {
			continue
		}
		last := -1
		for _, id := range o.plan.Rows(rank) {
			if t := int(id) / o.b.cfg.TopK; t != last {
				f(o.rows[i][t*size:][:size])
				last = t
			}
		}
	}
}
