package ep

import (
	"errors"
	"fmt"
)

// The slices that the methods in this file return belong to the handle, and are valid until Release.

// Block is the range of received rows that belongs to one of this rank's experts.
type Block struct {
	Expert        int
	Offset, Count int // in rows; the rows from Offset+Count to the next Offset are padding
}

var nothingReceived inbound

// received returns the step's rows. Before Recv there are none, because the progress goroutine may be writing them.
func (h Handle) received() *inbound {
	if s := h.peek(); s != nil && s.state != stateStarted {
		return &s.in
	}
	return &nothingReceived
}

// Rows is the number of received rows, padding included.
func (h Handle) Rows() int { return h.received().rows }

// XTensor is [Rows, Hidden], of F8E4M3 with Config.FP8, of bytes with Config.Encoding, and of Config.DType otherwise. Padding is not initialised.
func (h Handle) XTensor() Tensor {
	s := h.peek()
	switch {
	case s == nil:
		return Tensor{}
	case s.b.cfg.FP8:
		return Tensor{DType: F8E4M3, Data: h.received().table[tensorX]}
	}
	return Tensor{DType: s.b.cfg.tokenType(), Data: h.received().table[tensorX]}
}

// X is [Rows, Hidden], for F32 without Config.FP8; otherwise nil. Padding is not initialised.
func (h Handle) X() []float32 {
	if x := h.XTensor(); x.DType == F32 {
		return As[float32](x.Data)
	}
	return nil
}

// XBF16 is [Rows, Hidden], for BF16 without Config.FP8; otherwise nil.
func (h Handle) XBF16() []uint16 {
	if x := h.XTensor(); x.DType == BF16 {
		return As[uint16](x.Data)
	}
	return nil
}

// Scales is [Rows, Hidden/128], rounded up, with Config.FP8. A channel's value is its e4m3 number times its scale.
func (h Handle) Scales() []float32 { return As[float32](h.received().table[tensorScales]) }

// Extra returns the i-th extra tensor: Rows times Config.Extra[i] bytes, in the order of the rows.
func (h Handle) Extra(i int) []byte {
	if i < 0 || i >= MaxExtra {
		return nil
	}
	return h.received().table[tensorExtra+i]
}

// YTensor returns memory for the experts' results after Recv: [Rows, Hidden] of Config.DType, not initialised. Ranks of this host read it
// in place, so passing it to StartCombine saves a copy. It must not be written after that.
//
// If that memory cannot be allocated, the step has failed, and the caller should call Fail to tell all ranks.
func (h Handle) YTensor() (Tensor, error) {
	s, lock, err := h.enter()
	defer lock.leave()
	switch {
	case err != nil:
		return Tensor{}, err
	case s.state != stateReceived:
		return Tensor{}, ErrOutOfStep
	}
	y, err := s.in.output()
	s.setMemoryErr(err)
	return Tensor{DType: s.form.dtype, Data: y}, err
}

// Reserve returns the memory in which Recv will put the rows and their scales, for callers that must return these tensors before the rows
// have arrived. It needs the layout Padded, whose size is known in advance. If there is no memory, the step fails on all ranks.
// The contents are undefined until Recv has returned.
func (h Handle) Reserve() (x []byte, scales []float32, err error) {
	s, lock, err := h.enter()
	defer lock.leave()
	if err != nil {
		return nil, nil, err
	}
	b := s.b
	if b.cfg.Layout != Padded || s.state > stateReceived {
		return nil, nil, fmt.Errorf("%w: Reserve needs the layout Padded, and must come before combine", ErrOutOfStep)
	}
	rows := len(b.residents) * b.cfg.blockRows(b.size)
	if rows > maxEntries {
		return nil, nil, &ErrOverflow{Rows: rows, Max: maxEntries}
	}
	if s.in.into.given() {
		return s.in.into.X, s.in.into.Scales, nil
	}
	if err := s.in.reserve(rows); err != nil {
		return nil, nil, err
	}
	var t table
	t.cut(&b.format, s.in.x.data, rows, tensorAlign)
	return t[tensorX], As[float32](t[tensorScales]), nil
}

// Keep keeps a step's memory valid after Release, until free is called. Any goroutine may call free, once. rows is the Data of XTensor
// or YTensor, or the result of Reserve. Keeping the received rows also keeps their scales, their extra tensors and, in host memory,
// their weights. Keep needs a Buffer from New.
func (h Handle) Keep(rows []byte) (free func(), err error) {
	s, lock, _ := h.enter()
	defer lock.leave()
	if s == nil {
		return nil, ErrStale
	}
	_, err = s.b.needsNew("Keep")
	for _, m := range [...]*rowMemory{&s.in.x, &s.in.y} {
		if err == nil && m.startsAt(rows) {
			return m.share(), nil
		}
	}
	return nil, errors.New("ep: Keep needs the received rows or the results of a step of a Buffer from New")
}

// Blocks returns one Block for each of this rank's experts, in the order of Buffer.Experts, including experts that received nothing. It is
// empty in the layout PerRank, and if the step has failed.
func (h Handle) Blocks() []Block { return h.received().blocks }

// Counts has the number of (token, choice) pairs that each expert of this rank received, in the order of Buffer.Experts.
func (h Handle) Counts() []int32 { return h.received().counts }

func (h Handle) described() *inbound {
	in := h.received()
	if in.rows == 0 {
		return &nothingReceived
	}
	in.describe()
	return in
}

// RowExpert is [Rows], the expert of each row; -1 for padding. It is empty in the layout PerRank.
func (h Handle) RowExpert() []int32 { return h.described().rowExp }

// RowSource is [Rows], the rank that each row came from; -1 for padding.
func (h Handle) RowSource() []int32 { return h.described().rowSrc }

// RowToken is [Rows], the number of the row's token at its source; -1 for padding.
func (h Handle) RowToken() []int32 { return h.described().rowTok }

// RowChoice is [Rows], which of its token's TopK choices each row is; -1 for padding. It is empty in the layout PerRank.
func (h Handle) RowChoice() []int32 { return h.described().rowChoice }

// TopKExperts is [Rows, TopK] in the layout PerRank. A choice that this rank computes has the index of its expert in
// Buffer.Experts; the others are -1.
func (h Handle) TopKExperts() []int32 { return h.described().topK }

// TopKWeights is [Rows, TopK] in the layout PerRank: the weight of each choice that this rank computes, and 0 for the others.
func (h Handle) TopKWeights() []float32 { return As[float32](h.described().table[tensorWeights]) }
