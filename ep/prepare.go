package ep

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/compute/gpu"
)

// CombineOptions overrides the Config and the dispatch for the combine of one step.
type CombineOptions struct {
	// Hidden and DType describe the experts' results and their sums. 0 selects the value in the Config. They must be equal on all
	// ranks, or the step fails with *ErrMismatch.
	Hidden int
	DType  DType
	// Skip is [T, TopK] in host memory, or nil. A choice with a non-zero element is treated as if it had no expert, and its result is
	// not read. The layout PerRank cannot skip choices.
	Skip []uint8
	// Bias holds up to two tensors with the shape and type of the sums, [T, Hidden]. They are added to the sums before those are rounded.
	// They must not change until Result has returned.
	Bias [2][]byte
	// Copy makes the combine copy the results even if they are the handle's own memory, so the caller may write to that afterwards.
	Copy bool
	// Sums, if not empty, is the GPU memory that Result will get for the sums. The combine may then write it at any time after StartCombine,
	// also if the step fails, which saves a copy and a wait. It must not overlap Bias, and needs Config.GPU.
	Sums []byte
	// Mark sets Report.Marked on all ranks. With it, a rank can tell the others that the step will have a backward pass.
	Mark bool
	// Unsummed makes Result return the result of each choice instead of the sums, as [T*TopK, Hidden] and without its weight. It is for
	// callers that add in their own way. The row of a choice that has no expert, is skipped or is missing has zeros. It may differ between
	// ranks, and excludes Bias and the layout PerRank.
	Unsummed bool
}

// resultForm is the row length and element type of a step's results and sums.
type resultForm struct {
	hidden int
	dtype  DType
	bias   [2][]byte
	copied bool   // CombineOptions.Copy
	sums   []byte // CombineOptions.Sums
	mark   bool   // CombineOptions.Mark
	marked bool   // Report.Marked

	unsummed int // with CombineOptions.Unsummed, the choices of a token; otherwise 0
}

func (f *resultForm) rowBytes() int { return f.hidden * f.dtype.Size() }

// rows returns the number of rows in the output for so many tokens.
func (f *resultForm) rows(tokens int) int { return tokens * max(f.unsummed, 1) }

func (f *resultForm) describes(h *header) bool {
	return int(h.hidden) == f.hidden && h.dtype == f.dtype
}

// PrepareCombine sets the options of this step's combine, between Recv and StartCombine. If it changes the size of the results, the memory
// that an earlier call of YTensor returned becomes invalid. It needs a Buffer from New. After an error nothing has changed.
func (h Handle) PrepareCombine(o CombineOptions) error {
	s, lock, err := h.enter()
	defer lock.leave()
	if err == nil {
		_, err = s.b.needsNew("PrepareCombine")
	}
	switch {
	case err != nil:
		return err
	case s.state != stateReceived:
		return fmt.Errorf("%w: PrepareCombine must come between Recv and StartCombine", ErrOutOfStep)
	}
	form := resultForm{hidden: cmp.Or(o.Hidden, s.b.cfg.Hidden), dtype: cmp.Or(o.DType, s.b.cfg.DType), bias: o.Bias, copied: o.Copy, sums: o.Sums,
		mark: o.Mark}
	if o.Unsummed {
		form.unsummed = s.b.cfg.TopK
	}
	if s.poisoned() { // the step has failed, so the options will not be used
		o.Skip, form.bias, form.sums = nil, [2][]byte{}, nil
	}
	if err := s.comb.checkOptions(&form, o.Skip); err != nil {
		return err
	}
	if form.rowBytes() != s.form.rowBytes() {
		s.in.y.put()
	}
	s.form, s.out.skip = form, append(s.out.skip[:0], o.Skip...)
	return nil
}

// checkOptions validates CombineOptions against the step.
func (c *combineHalf) checkOptions(form *resultForm, skip []uint8) error {
	s := c.step
	switch {
	case form.hidden < 1 || form.hidden > maxHidden || !isRowType(form.dtype):
		return fmt.Errorf("ep: the results have %d elements of %v, want 1 to %d of f32, bf16 or f16", form.hidden, form.dtype, maxHidden)
	case len(skip) > 0 && s.b.cfg.Layout == PerRank:
		return errors.New("ep: the layout PerRank cannot skip choices, because the experts' ranks have added them")
	case form.unsummed > 0 && (s.b.cfg.Layout == PerRank || len(form.bias[0])+len(form.bias[1]) > 0):
		return errors.New("ep: CombineOptions.Unsummed excludes a bias, and the layout PerRank, in which the experts' ranks add")
	case len(form.sums) > 0 && !s.b.cfg.GPU:
		return errors.New("ep: CombineOptions.Sums needs Config.GPU")
	case len(form.sums) > 0 && len(form.sums) != form.rows(s.out.tokens)*form.rowBytes():
		return &ErrShape{Arg: "sums", Len: len(form.sums) / form.dtype.Size(), Want: form.rows(s.out.tokens) * form.hidden}
	case len(skip) > 0 && len(skip) != len(s.out.experts):
		return &ErrShape{Arg: "skip", Len: len(skip), Want: len(s.out.experts)}
	}
	p, size := s.where.begin(), form.dtype.Size()
	for _, bias := range form.bias {
		if len(bias) > 0 && len(bias) != s.out.tokens*form.rowBytes() {
			return &ErrShape{Arg: "bias", Len: len(bias) / size, Want: s.out.tokens * form.hidden}
		}
		if gpu.Loaded() {
			p.rows("bias", bias, size)
		}
	}
	if gpu.Loaded() {
		p.rows("sums", form.sums, size)
		p.host("skip", skip)
	}
	return s.b.leaveIfSticky(p.err)
}

// skipped reports whether the combine leaves out an entry.
func (o *outbound) skipped(entry int) bool { return len(o.skip) > 0 && o.skip[entry] != 0 }

// applySkip removes the skipped entries from the weights, and from the count of missing experts. A skipped entry with a live expert keeps
// its owner in the routing, because that rank still sends its row back.
func (o *outbound) applySkip() {
	for i, skip := range o.skip {
		if skip == 0 {
			continue
		}
		o.weights[i] = 0
		if o.plan.Owner[i] == route.Lost {
			o.plan.Owner[i] = route.None
			o.plan.Missing--
		}
	}
}
