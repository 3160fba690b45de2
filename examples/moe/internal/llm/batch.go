package llm

import (
	"fmt"

	"github.com/serry-project/serry/examples/moe/internal/kernel"
)

// Row is one token of one sequence: the token is at position Pos of the sequence in Cache, and the row's logits predict
// position Pos+1.
type Row struct {
	Cache *Cache
	Pos   int
	Token int32
}

// Batch is the scratch memory of one goroutine's passes over a model. It grows to the largest batch and is reused.
type Batch struct {
	// Threads is how many threads the stages use; 0 means 1. It may change between any two stages, and changes no bit
	// of the results. More than one helps only while other cores are idle.
	Threads int

	m         *Model
	rows      []Row
	sin, cos  []float32 // [rows][HeadDim/2]
	normed    []float32 // [rows][Hidden]
	wide      []float32 // the output of a stage's first matrix
	inner     []float32 // the input of a stage's second matrix
	mul       kernel.Multiplier
	attention attention
	step      stepScratch
}

// NewBatch returns scratch memory for passes over m.
func (m *Model) NewBatch() *Batch { return &Batch{m: m} }

// Begin starts a pass over the rows, and keeps the slice until Commit. A batch may mix sequences, prompt chunks and single decoding steps.
// The rows of one cache must have consecutive, ascending positions. The first may be at most Cache.Len, and a smaller one overwrites the
// cache from that position on.
//
// An error names the offending row, and no pass has then begun. Calling Begin again abandons a pass at any stage, because the caches count
// only committed rows.
func (b *Batch) Begin(rows []Row) error {
	if err := b.m.checkRows(rows); err != nil {
		return err
	}
	b.rows = rows
	half := len(b.m.frequencies)
	sin, cos := grow(&b.sin, len(rows)*half), grow(&b.cos, len(rows)*half)
	for r, row := range rows {
		row.Cache.reserve(row.Pos + 1)
		for i, f := range b.m.frequencies {
			angle := float64(float64(row.Pos) * f)
			if b.m.ropeFloat32 {
				angle = float64(float32(row.Pos) * (1 / float32(1/f)))
			}
			sin[r*half+i], cos[r*half+i] = kernel.SinCos(angle)
		}
	}
	b.attention.plan(b)
	return nil
}

func (m *Model) checkRows(rows []Row) error {
	for i, r := range rows {
		if r.Cache == nil || r.Cache.layout != m.cacheLayout() {
			return fmt.Errorf("row %d: its cache was not made by this model's NewCache", i)
		}
		r.Cache.next = -1
	}
	for i, r := range rows {
		c := r.Cache
		switch {
		case r.Token < 0 || int(r.Token) >= m.Vocab:
			return fmt.Errorf("row %d: token %d is outside the vocabulary of %d", i, r.Token, m.Vocab)
		case r.Pos < 0 || r.Pos >= m.Context:
			return fmt.Errorf("row %d: position %d lies outside the context of %d; end the sequence", i, r.Pos, m.Context)
		case c.next < 0 && r.Pos > c.n:
			return fmt.Errorf("row %d: position %d leaves a gap, the cache holds %d; send the missing rows first", i, r.Pos, c.n)
		case c.next >= 0 && r.Pos != c.next:
			return fmt.Errorf("row %d: position %d, but the sequence's previous row in the batch wants %d next", i, r.Pos, c.next)
		}
		c.next = r.Pos + 1
	}
	return nil
}

// Commit ends the pass: each cache of the batch now ends after its last row.
func (b *Batch) Commit() {
	for _, r := range b.rows {
		r.Cache.n = r.Pos + 1
	}
	b.rows, b.attention.blocks = nil, b.attention.blocks[:0]
}

// multiply returns x times the transpose of m, in the scratch slice y.
func (b *Batch) multiply(y *[]float32, x []float32, m *kernel.Matrix) []float32 {
	b.mul.Mul(grow(y, len(x)/m.In*m.Out), x, m, b.Threads)
	return *y
}
