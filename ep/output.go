package ep

import (
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/compute/gpu"
)

// Output holds the memory that Result writes on success. Nil fields are skipped. The sums go to one of Y, YBF16 and YTensor.
type Output struct {
	Y        []float32 // [T, Hidden], for F32
	YBF16    []uint16  // [T, Hidden], for BF16
	Missing  []uint8   // [T] number of the token's experts that did not contribute, capped at 255
	LostMass []float32 // [T] the sum of the weights of each token's missing experts

	YTensor        Tensor  // [T, Hidden] of Config.DType
	MissingExperts []int32 // [T, TopK] the id of each choice whose expert did not contribute, and -1 for the others
}

// Report describes a completed step. Epoch, Seq and Active are the same on all ranks.
type Report struct {
	Epoch   uint64      // version of the group
	Seq     uint64      // number of the operation in the group
	Active  route.Ranks // the ranks whose experts contributed
	Tokens  int         // the number of tokens that this rank dispatched
	Rows    int         // the number of rows that this rank received and computed, without padding
	Tainted int         // the number of this rank's tokens that miss an expert
	Reruns  int         // how often Step repeated the step because ranks were lost
	Marked  bool        // one of the Active ranks has set CombineOptions.Mark
}

// check validates out for the given number of tokens, and returns the memory for the sums.
func (out *Output) check(f *resultForm, tokens, topK int) ([]byte, error) {
	n := f.rows(tokens) * f.hidden
	f32, bf16, tensor, y := 0, 0, 0, out.YTensor.Data
	switch {
	case len(y) > 0 && out.YTensor.DType != f.dtype:
		return nil, &errDType{arg: "out.YTensor", has: out.YTensor.DType, want: f.dtype}
	case len(y) > 0 || f.dtype == F16:
		tensor = n
	case f.dtype == BF16:
		bf16, y = n, bytesOf(out.YBF16)
	default:
		f32, y = n, bytesOf(out.Y)
	}
	switch size := f.dtype.Size(); {
	case len(out.Y) != f32:
		return nil, &ErrShape{Arg: "out.Y", Len: len(out.Y), Want: f32}
	case len(out.YBF16) != bf16:
		return nil, &ErrShape{Arg: "out.YBF16", Len: len(out.YBF16), Want: bf16}
	case len(out.YTensor.Data) != tensor*size:
		return nil, &ErrShape{Arg: "out.YTensor", Len: len(out.YTensor.Data) / size, Want: tensor}
	case out.Missing != nil && len(out.Missing) != tokens:
		return nil, &ErrShape{Arg: "out.Missing", Len: len(out.Missing), Want: tokens}
	case out.LostMass != nil && len(out.LostMass) != tokens:
		return nil, &ErrShape{Arg: "out.LostMass", Len: len(out.LostMass), Want: tokens}
	case out.MissingExperts != nil && len(out.MissingExperts) != tokens*topK:
		return nil, &ErrShape{Arg: "out.MissingExperts", Len: len(out.MissingExperts), Want: tokens * topK}
	}
	return y, nil
}

// checkOutput calls Output.check with the step's shape. It also checks that out is in the right kind of memory.
func (c *combineHalf) checkOutput(out *Output) ([]byte, error) {
	s := c.step
	y, err := out.check(&s.form, s.out.tokens, s.b.cfg.TopK)
	if err == nil && gpu.Loaded() {
		err = s.where.output(out, y, &s.form)
	}
	return y, err
}

// reportMissing fills out with the missing experts of a step that has succeeded. It returns how many tokens miss one.
func (o *outbound) reportMissing(out *Output) (tainted int) {
	for i := range out.MissingExperts {
		out.MissingExperts[i] = -1
		if o.plan.Owner[i] == route.Lost {
			out.MissingExperts[i] = o.experts[i]
		}
	}
	return o.plan.Loss(o.weights, out.Missing, out.LostMass)
}
