package ep

import (
	"fmt"
	"slices"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/compute/vec"
	"github.com/serry-project/serry/pg"
)

// Tensor is a block of memory and the type of its elements. pg.F32, pg.BF16, pg.F16 and pg.F8E4M3 make a Tensor from a slice, and
// [As] views its Data as a slice. Neither copies.
type Tensor = pg.Buffer

// Batch is what one rank dispatches: T tokens, where T may differ between ranks and may be 0.
type Batch struct {
	// X is [T, Hidden] of Config.DType. With Config.FP8, dispatch casts it to FP8, unless it is F8E4M3 already. With Config.Encoding it
	// must be bytes (pg.U8).
	X Tensor
	// Scales is [T, Hidden/128], rounded up, if X is F8E4M3, and nil otherwise.
	Scales []float32
	// Experts is [T, TopK]: ids from 0 to Experts-1, or -1 for none. A token may name an expert twice.
	Experts []int32
	// Experts64, if not nil, replaces Experts.
	Experts64 []int64
	// Renumber, if not empty, is a table in host memory from the ids of this batch to those of the Config, or to -1. The ids of the step's
	// combine go through it too.
	Renumber []int32
	// Owners, if not empty, chooses the replicas for this batch: it has a rank for each expert of the Config, in host
	// memory. The placement chooses where it has -1 or a lost rank. A rank that does not hold the expert fails
	// the step with ReasonInput. Each source may choose differently.
	Owners []int32
	// Weights is [T, TopK]. It may be nil if the weights are passed to the combine instead. In the layout PerRank the weights travel with
	// the tokens, and nil means that all are 1.
	Weights []float32
	// Extra has one tensor for each size in Config.Extra, of T times that many bytes.
	Extra [][]byte
	// Routing, if not nil, replaces Experts and Owners. It also supplies the weights if Weights is nil.
	Routing *Routing
	// Invalid, if not nil, reports that the caller cannot supply a valid batch. The step then fails on all ranks with ReasonInput.
	// With a Buffer from New, their errors include its text. The other fields are not read.
	Invalid error
	// Into, if it is not the zero value, receives this rank's rows.
	Into Destination
	// Located promises that the caller has checked where the step's memory is, so that the Buffer does not ask the driver. Rows, ids and
	// weights, also those of the combine, must then be aligned memory of the primary context of Config.Device. It needs Config.GPU.
	Located bool
}

// entries returns the number of expert ids.
func (in *Batch) entries() int {
	if in.Experts64 != nil {
		return len(in.Experts64)
	}
	return len(in.Experts)
}

// ids returns the memory of the expert ids.
func (in *Batch) ids() []byte {
	if in.Experts64 != nil {
		return bytesOf(in.Experts64)
	}
	return bytesOf(in.Experts)
}

// Routing records where the tokens of an earlier step went. If all ranks dispatch with their Routing of the same step, every rank receives
// its rows in the same order as in that step, as a backward pass needs. A Routing is immutable, and outlives its handle.
//
// If the active ranks or the placement have changed since, the step fails on all ranks with ReasonStaleRouting. The policy Continue
// tolerates lost ranks. The rows that a lost rank had sent keep their positions as padding, and Blocks and Counts include them. The experts
// that it had computed count as missing. If the ranks pass Routings of different steps, or a rank with tokens passes none, the step fails
// with *ErrMismatch.
type Routing struct {
	experts   []int32
	owners    []int32
	weights   []float32
	active    route.Ranks
	placement uint64
	origin    uint32
	policy    Policy
	detours   bool

	// These record the entries that this rank received in the step, and the range of them that each rank sent. The policy Continue needs
	// them to pad for a lost rank.
	received []entry
	senders  []interval
}

// sentBy returns the entries that a rank has sent to this one.
func (r *Routing) sentBy(rank int) []entry {
	if rank >= len(r.senders) {
		return nil
	}
	return r.received[r.senders[rank].from:r.senders[rank].to]
}

// Routing returns the routing of this step, for Batch.Routing. It is nil before Recv, and if the step has failed.
func (h Handle) Routing() *Routing {
	s, lock, _ := h.enter()
	defer lock.leave()
	if s == nil || s.state < stateReceived || s.err != nil {
		return nil
	}
	if s.poisoned() && !s.awaitsRepeat() {
		return nil
	}
	r := &Routing{experts: slices.Clone(s.out.experts), active: s.active, placement: s.b.plDigest, origin: s.origin, policy: s.b.cfg.Policy}
	r.detours, r.owners = s.out.detours, append([]int32(nil), s.out.owners...)
	if s.out.reused != nil {
		r.active = s.out.reused.active
	}
	if s.b.cfg.Policy == Continue {
		r.received, r.senders = slices.Clone(s.in.entries), make([]interval, len(s.in.sources))
		for rank := range r.senders {
			r.senders[rank] = s.in.sources[rank].entries
		}
	}
	if s.out.weighted {
		r.weights = append([]float32{}, s.out.weights...)
	}
	return r
}

// CastFP8 is the cast that Config.FP8 applies. It converts x, which is [T, hidden] of F32, BF16 or F16, to e4m3fn in dst, with one scale
// for every 128 channels in scales, which is [T, hidden/128], rounded up.
//
// Let amax be the largest magnitude in a group of 128 channels, but at least 1e-4. A value v becomes v * (448/amax), rounded to nearest
// even, and the scale is amax/448. With roundScales the scale is rounded up to a power of two, and v is divided by it. A NaN makes its 128
// channels and their scale NaN; an infinity becomes NaN, and the other 127 channels zero.
func CastFP8(dst []byte, scales []float32, x Tensor, hidden int, roundScales bool) error {
	if !isRowType(x.DType) || hidden < 1 {
		return fmt.Errorf("ep: cannot cast rows of %d %v to FP8: want at least one f32, bf16 or f16", hidden, x.DType)
	}
	size, groups := x.DType.Size(), (hidden+vec.FP8Group-1)/vec.FP8Group
	tokens := len(x.Data) / size / hidden
	switch {
	case len(x.Data) != tokens*hidden*size:
		return &ErrShape{Arg: "x", Len: len(x.Data) / size, Want: tokens * hidden}
	case len(dst) != tokens*hidden:
		return &ErrShape{Arg: "dst", Len: len(dst), Want: tokens * hidden}
	case len(scales) != tokens*groups:
		return &ErrShape{Arg: "scales", Len: len(scales), Want: tokens * groups}
	}
	for t := range tokens {
		vec.QuantizeFP8(dst[t*hidden:][:hidden], scales[t*groups:][:groups], x.Data[t*hidden*size:][:hidden*size], x.DType, roundScales)
	}
	return nil
}

// UncastFP8 converts x, which holds rows of hidden e4m3fn channels, to f32 and applies the scales. dst has the length of x.
func UncastFP8(dst []float32, x []byte, scales []float32, hidden int) error {
	if hidden < 1 || len(x)%hidden != 0 {
		return fmt.Errorf("ep: %d bytes of FP8 are not whole rows of %d", len(x), hidden)
	}
	tokens, groups := len(x)/hidden, (hidden+vec.FP8Group-1)/vec.FP8Group
	switch {
	case len(dst) != len(x):
		return &ErrShape{Arg: "dst", Len: len(dst), Want: len(x)}
	case len(scales) != tokens*groups:
		return &ErrShape{Arg: "scales", Len: len(scales), Want: tokens * groups}
	}
	vec.Convert(bytesOf(dst), F32, x, F8E4M3)
	for i, scale := range scales {
		row, from := dst[i/groups*hidden:][:hidden], i%groups*vec.FP8Group
		group := bytesOf(row[from:min(from+vec.FP8Group, hidden)])
		vec.Scale(group, group, F32, float64(scale))
	}
	return nil
}

// check returns the number of tokens in a batch. It returns an error for the first of the batch's slices that has the wrong length.
func (in *Batch) check(c *Config, needWeights bool) (tokens int, _ *ErrShape) {
	size := in.X.DType.Size()
	tokens = len(in.X.Data) / size / c.Hidden
	elements := tokens * c.Hidden
	if c.CombineOnly {
		tokens, elements = in.entries()/c.TopK, 0
	}
	entries, scales := tokens*c.TopK, 0
	if in.X.DType == F8E4M3 {
		scales = tokens * c.scales()
	}
	switch {
	case len(in.X.Data) != elements*size:
		return tokens, &ErrShape{Arg: "x", Len: (len(in.X.Data) + size - 1) / size, Want: elements}
	case in.entries() != entries:
		return tokens, &ErrShape{Arg: "experts", Len: in.entries(), Want: entries}
	case len(in.Weights) != entries && (needWeights || in.Weights != nil):
		return tokens, &ErrShape{Arg: "weights", Len: len(in.Weights), Want: entries}
	case len(in.Scales) != scales:
		return tokens, &ErrShape{Arg: "scales", Len: len(in.Scales), Want: scales}
	case len(in.Extra) > MaxExtra:
		return tokens, &ErrShape{Arg: "extra", Len: len(in.Extra), Want: MaxExtra}
	}
	for i, size := range c.Extra {
		n := 0
		if i < len(in.Extra) {
			n = len(in.Extra[i])
		}
		if n != tokens*size {
			return tokens, &ErrShape{Arg: fmt.Sprintf("extra[%d]", i), Len: n, Want: tokens * size}
		}
	}
	return tokens, nil
}

// checkOwners returns an error unless each rank in Batch.Owners holds its expert.
func checkOwners(owners []int32, p *route.Placement) error {
	if len(owners) != 0 && len(owners) != p.Experts {
		return fmt.Errorf("ep: owners has %d elements, want one for each of the %d experts", len(owners), p.Experts)
	}
	for expert, rank := range owners {
		if holders := p.Replicas[expert]; rank != -1 && !slices.Contains(holders, int(rank)) {
			return fmt.Errorf("ep: owners gives expert %d to rank %d, but it is on the ranks %v", expert, rank, holders)
		}
	}
	return nil
}
