package llm

import (
	"github.com/serry-project/serry/examples/moe/internal/kernel"
	"github.com/serry-project/serry/examples/moe/internal/parallel"
)

// blockQueries is about how many queries share one pass over a head's keys and values.
const blockQueries = 48

// attention is causal grouped-query attention as a parallel loop, with one task for each block of rows and KV head.
type attention struct {
	b       *Batch
	blocks  []rowRange
	layer   int
	qkv     []float32 // [rows][qkvWidth], with the rotary embedding applied
	out     []float32 // [rows][Hidden]
	scratch [parallel.MaxThreads]*headAttention
}

// rowRange is a range of the batch's rows that hold consecutive positions of one sequence.
type rowRange struct{ first, n int }

// plan cuts the rows of b's pass into blocks.
func (a *attention) plan(b *Batch) {
	a.b, a.blocks = b, a.blocks[:0]
	most := max(1, blockQueries/(b.m.Heads/b.m.KVHeads))
	for i, r := range b.rows {
		if last := len(a.blocks) - 1; i > 0 && r.Cache == b.rows[i-1].Cache && a.blocks[last].n < most {
			a.blocks[last].n++
		} else {
			a.blocks = append(a.blocks, rowRange{i, 1})
		}
	}
}

// run sets out to the attention of the queries in qkv. The caches must hold the rows' keys and values.
func (a *attention) run(out, qkv []float32, layer int) {
	a.out, a.qkv, a.layer = out, qkv, layer
	a.b.mul.Team.Run(a.b.Threads, len(a.blocks)*a.b.m.KVHeads, a)
}

func (a *attention) Do(task, thread int) {
	if a.scratch[thread] == nil {
		a.scratch[thread] = &headAttention{}
	}
	m, h := a.b.m, a.scratch[thread]
	block, head := a.blocks[task%len(a.blocks)], task/len(a.blocks)
	first := a.b.rows[block.first]
	h.cache, h.format, h.layer, h.head = first.Cache, m.kv, a.layer, head
	h.pos, h.rows, h.group = first.Pos, block.n, m.Heads/m.KVHeads

	d, valueDim, qkvWidth := h.cache.layout.dim, h.cache.layout.valueDim(), m.qkvWidth()
	width := h.group * d
	queries := grow(&h.queries, block.n*width)
	for r := range block.n {
		copy(queries[r*width:][:width], a.qkv[(block.first+r)*qkvWidth+head*width:])
	}
	h.score()
	h.softmax(m.attentionScale)
	h.weighValues()
	for q, sum := range h.sums {
		out, inv := a.out[(block.first+q/h.group)*m.Hidden+head*width+q%h.group*d:][:d], 1/sum
		for i, v := range h.weighted[q*valueDim:][:d] {
			out[i] = v * inv
		}
	}
	h.cache = nil
}

// headAttention is the attention of consecutive rows of one sequence over one KV head. Each row has group queries, and
// row r sees positions 0 to pos+r.
type headAttention struct {
	cache            *Cache
	format           kernel.Format
	layer, head      int
	pos, rows, group int

	queries  []float32 // [rows*group][HeadDim]
	scores   []float32 // [rows*group][stride]
	stride   int
	sums     []float32 // [rows*group], the denominators of the softmax
	weighted []float32 // [rows*group][valueDim]
}

// score multiplies the queries with the keys of whole pages. Scores past a row's own position are never read.
func (h *headAttention) score() {
	d, n := h.cache.layout.dim, h.rows*h.group
	pages := (h.pos + h.rows + PageTokens - 1) / PageTokens
	h.stride = pages*PageTokens + 16 // an odd number of cache lines spreads the rows over the L1 cache
	scores := grow(&h.scores, n*h.stride)
	p := kernel.Product{Format: h.format, Rows: n, K: d, X: h.queries, XStride: d, WStride: 2 * PageTokens, WOdd: PageTokens, YStride: h.stride}
	for page := range pages {
		p.Y, p.W = scores[page*PageTokens:], h.cache.keys(page, h.layer, h.head)
		p.Prefetch = h.cache.keys(page+1, h.layer, h.head)
		if page == pages-1 {
			p.Prefetch = h.cache.values(0, h.layer, h.head, 0)
		}
		p.Run()
	}
}

func (h *headAttention) softmax(scale float32) {
	sums := grow(&h.sums, h.rows*h.group)
	for q := range sums {
		kernel.Softmax(h.scores[q*h.stride:][:h.pos+q/h.group+1], scale)
	}
	kernel.SumRows(sums, h.scores, h.stride, h.pos+1)
	for q := range sums {
		for _, v := range h.scores[q*h.stride+h.pos+1:][:q/h.group] {
			sums[q] += v
		}
	}
}

// weighValues sums the values in the order of their positions: first those that all rows see, then one at a time.
func (h *headAttention) weighValues() {
	grow(&h.weighted, h.rows*h.group*h.cache.layout.valueDim())
	for from := 0; from <= h.pos; from += PageTokens {
		h.addValues(0, from, min(PageTokens, h.pos+1-from))
	}
	for r := 1; r < h.rows; r++ {
		h.addValues(r, h.pos+r, 1)
	}
}

// addValues adds n positions of one page to the sums of the rows from row on.
func (h *headAttention) addValues(row, from, n int) {
	valueDim, q, page := h.cache.layout.valueDim(), row*h.group, from/PageTokens
	p := kernel.Product{
		Format: h.format, Rows: h.rows*h.group - q, K: n, Continue: from > 0,
		X: h.scores[q*h.stride+from:], XStride: h.stride, WStride: 2 * kernel.Panel, WOdd: kernel.Panel, YStride: valueDim,
	}
	for dim := 0; dim < valueDim; dim += kernel.Panel {
		p.Y = h.weighted[q*valueDim+dim:]
		p.W = h.cache.values(page, h.layer, h.head, dim)[from%PageTokens*kernel.Panel:]
		p.Prefetch = h.cache.values(page+1, h.layer, h.head, dim)
		p.Run()
	}
}
