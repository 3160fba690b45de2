package moe

import (
	"fmt"
	"runtime/debug"
	"slices"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/elastic"
	"github.com/serry-project/serry/pg"
)

// scaleGroup is how many channels of an FP8 row share a scale.
const scaleGroup = 128

// experts calls Model.Expert.
type experts struct {
	Model
	manager *elastic.Manager

	zeros          ep.Batch // one row, as an expert receives it
	result         ep.Tensor
	weights, extra [][]byte // the arguments of the current call
}

func newExperts(m Model, manager *elastic.Manager) *experts {
	e, s := &experts{Model: m, manager: manager}, m.Shape
	e.result = pg.F32(make([]float32, s.Hidden))
	if s.DType != 0 && s.DType != ep.F32 {
		e.result = ep.Tensor{DType: s.DType, Data: make([]byte, 2*s.Hidden)}
	}
	e.zeros.X = ep.Tensor{DType: e.result.DType, Data: slices.Clone(e.result.Data)}
	if s.Encoding != 0 {
		e.zeros.X = pg.U8(make([]byte, s.Hidden))
	} else if s.FP8 {
		e.zeros.X = pg.F8E4M3(make([]byte, s.Hidden))
		e.zeros.Scales = make([]float32, (s.Hidden+scaleGroup-1)/scaleGroup)
	}
	for i, n := range s.Extra {
		if slices.Max(s.Extra[i:]) > 0 {
			e.zeros.Extra = append(e.zeros.Extra, make([]byte, n))
		}
	}
	return e
}

// call runs one expert, and turns a panic into an error.
func (e *experts) call(layer, expert int, rows ep.Batch, y ep.Tensor) (err error) {
	e.weights = e.weights[:0]
	if e.Weights.Arrays == nil {
		e.weights = append(e.weights, e.manager.Expert(layer, expert))
	} else {
		for _, array := range e.Weights.Arrays[layer] {
			e.weights = append(e.weights, cut(array, len(array)/e.Weights.Slots, e.manager.Slot(layer, expert), 1))
		}
	}
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("panic: %v\n%s", p, debug.Stack())
		}
		if err != nil {
			err = fmt.Errorf("expert %d: %w", expert, err)
		}
	}()
	return e.Expert(layer, e.weights, rows, y)
}

// cut returns count rows of the given width, from the first on.
func cut[T any](s []T, width, first, count int) []T {
	return s[first*width:][: count*width : count*width]
}

// callOn runs an expert on some of the rows of a step.
func (e *experts) callOn(layer int, h ep.Handle, y ep.Tensor, b ep.Block) error {
	rows := ep.Batch{X: h.XTensor(), Extra: e.extra[:0]}
	rows.X.Data = cut(rows.X.Data, len(e.zeros.X.Data), b.Offset, b.Count)
	if e.zeros.Scales != nil {
		rows.Scales = cut(h.Scales(), len(e.zeros.Scales), b.Offset, b.Count)
	}
	for i, zeros := range e.zeros.Extra {
		rows.Extra = append(rows.Extra, cut(h.Extra(i), len(zeros), b.Offset, b.Count))
	}
	e.extra, y.Data = rows.Extra, cut(y.Data, len(e.result.Data), b.Offset, b.Count)
	return e.call(layer, b.Expert, rows, y)
}

// compute runs this rank's experts, and stops at the first error.
func (e *experts) compute(layer int, h ep.Handle, y ep.Tensor) error {
	for _, b := range h.Blocks() {
		if b.Count == 0 {
			continue
		}
		if err := e.callOn(layer, h, y, b); err != nil {
			return err
		}
	}
	return nil
}

// computeBySource calls each expert once for each source. It returns the errors, by source.
func (e *experts) computeBySource(layer int, h ep.Handle, y ep.Tensor) (culprits map[int]error) {
	for _, b := range h.Blocks() {
		sources := h.RowSource()[:b.Offset+b.Count]
		for first, end := b.Offset, b.Offset; first < len(sources); first = end {
			for end < len(sources) && sources[end] == sources[first] {
				end++
			}
			if failure := e.callOn(layer, h, y, ep.Block{Expert: b.Expert, Offset: first, Count: end - first}); failure != nil {
				if culprits == nil {
					culprits = map[int]error{}
				}
				culprits[int(sources[first])] = failure
			}
		}
	}
	return culprits
}

// probe runs some experts on a row of zeros, and returns 1 for each expert that works. If all fail, it also returns an error.
func (e *experts) probe(layer int, list []int) (work []int64, err error) {
	work = make([]int64, e.Shape.Experts)
	for _, expert := range list {
		clear(e.zeros.X.Data) // the last call may have used them as scratch memory
		clear(e.zeros.Scales)
		for _, extra := range e.zeros.Extra {
			clear(extra)
		}
		if err = e.call(layer, expert, e.zeros, e.result); err == nil {
			work[expert] = 1
		}
	}
	if slices.Contains(work, 1) {
		return work, nil
	}
	return work, err
}
