package model

import (
	"fmt"

	"github.com/serry-project/serry/examples/moe/internal/llm"
)

// ErrNotResident is wrapped by the errors of Expert and Step for an expert that
// this process does not hold.
var ErrNotResident = llm.ErrNotResident

// Cache holds the keys and values of one sequence. It belongs to one Batch at a
// time. Len returns how many positions it holds, and Truncate(n) forgets all
// positions from n on.
type Cache = llm.Cache

// NewCache returns an empty cache for one sequence. It takes memory as
// positions are added.
func (m *Model) NewCache() *Cache { return m.llm.NewCache() }

// Row is one token of one sequence. The token is at position Pos of the sequence in Cache, and the row's logits predict position Pos+1.
type Row struct {
	Cache *Cache
	Pos   int
	Token byte
}

// Batch is the scratch memory of one goroutine's passes over a model. It grows
// to the largest batch and is reused; the zero Batch is not usable, see
// [Model.NewBatch].
type Batch struct {
	llm         *llm.Batch
	rows, spare []llm.Row // the rows of the current pass, and a buffer for those of the next
}

// NewBatch returns scratch memory for passes over m.
func (m *Model) NewBatch() *Batch { return &Batch{llm: m.llm.NewBatch()} }

func (r Row) widen() llm.Row { return llm.Row{Cache: r.Cache, Pos: r.Pos, Token: int32(r.Token)} }

// widen converts the rows into b.spare. It leaves b.rows unchanged, because the current pass continues if Begin rejects the new rows.
func (b *Batch) widen(rows []Row) []llm.Row {
	b.spare = b.spare[:0]
	for _, r := range rows {
		b.spare = append(b.spare, r.widen())
	}
	return b.spare
}

// Begin starts a pass over the rows. A batch may mix sequences, prompt chunks and single decoding steps. The rows of one cache must have
// consecutive, ascending positions. The first may be at most Cache.Len, and a smaller one overwrites the cache from that position on.
//
// An error names the offending row, and no pass has then begun. Calling Begin again abandons a pass at any stage, because the caches count
// only committed rows.
func (b *Batch) Begin(rows []Row) error {
	if err := b.llm.Begin(b.widen(rows)); err != nil {
		return err
	}
	b.rows, b.spare = b.spare, b.rows
	return nil
}

// Commit ends the pass: each cache of the batch now ends after its last row.
func (b *Batch) Commit() {
	b.llm.Commit()
}

// Embed sets x [n][Hidden] to the embeddings of the rows' tokens.
func (m *Model) Embed(rows []Row, x []float32) {
	h := m.Hidden
	if len(x) != len(rows)*h {
		panic(fmt.Sprintf("model: Embed: x has %d values, want %d", len(x), len(rows)*h))
	}
	for i, r := range rows {
		m.llm.Embed([]llm.Row{r.widen()}, x[i*h:(i+1)*h])
	}
}

// Attend adds the layer's attention to x [n][Hidden], the rows of b's pass, and writes their keys and values into their caches.
func (m *Model) Attend(b *Batch, layer int, x []float32) {
	m.llm.Attend(b.llm, layer, x)
}

// Route chooses the experts for the rows x [n][Hidden]. It sets xn [n][Hidden] to the normed rows, which are the experts' input. It sets
// experts [n][TopK] to the chosen experts, best first, with ties going to the lower number. It sets weights [n][TopK] to their routing
// weights, which sum to one for each row.
func (m *Model) Route(b *Batch, layer int, x, xn []float32, experts []int32, weights []float32) {
	m.llm.Route(b.llm, layer, x, xn, experts, weights)
}

// Expert runs expert e on in [n][Hidden], rows that Route has normed, and writes the results to out [n][Hidden]. It returns an error
// wrapping ErrNotResident when this process does not hold the expert.
func (m *Model) Expert(b *Batch, layer, e int, in, out []float32) error {
	return m.llm.Expert(b.llm, layer, e, in, out)
}

// Combine adds to each row of x [n][Hidden] the weighted sum of its experts' results. y [n][TopK][Hidden] holds the results and weights
// [n][TopK] their weights. The terms are added in the order of k.
func (m *Model) Combine(x, y, weights []float32) {
	m.llm.Combine(x, y, weights)
}

// Head sets logits [n][Vocab] to the scores of the byte that follows each of the rows x [n][Hidden]. Rows whose logits are not needed may
// be left out.
func (m *Model) Head(b *Batch, x, logits []float32) {
	m.llm.Head(b.llm, x, logits)
}
