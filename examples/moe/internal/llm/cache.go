package llm

import (
	"sync"

	"github.com/serry-project/serry/examples/moe/internal/kernel"
)

// PageTokens is the number of positions by which a Cache grows.
const PageTokens = kernel.Panel

// page holds PageTokens positions: for each layer and KV head the keys [HeadDim][PageTokens], then the values
// [HeadDim/Panel][PageTokens][Panel]. Both are weight panels of a kernel.Product.
type page struct{ words []float32 }

// cacheLayout is the shape of a page.
type cacheLayout struct{ layers, heads, dim int }

func (c Config) cacheLayout() cacheLayout { return cacheLayout{c.Layers, c.KVHeads, c.HeadDim()} }

// valueDim returns the head's width rounded up to whole panels.
func (l cacheLayout) valueDim() int  { return (l.dim + kernel.Panel - 1) / kernel.Panel * kernel.Panel }
func (l cacheLayout) headWords() int { return (l.dim + l.valueDim()) * PageTokens }
func (l cacheLayout) pageWords() int { return l.layers * l.heads * l.headWords() }

// Cache holds the keys and values of one sequence. It belongs to one Batch at a time.
type Cache struct {
	layout cacheLayout
	pool   *sync.Pool
	pages  []*page
	n      int
	next   int // during Begin: the position that the sequence's next row must have
}

// NewCache returns an empty cache. It takes memory as positions are added.
func (m *Model) NewCache() *Cache { return &Cache{layout: m.cacheLayout(), pool: &m.pages} }

// Len returns how many positions the cache holds.
func (c *Cache) Len() int { return c.n }

// Bytes returns the memory that the cache holds.
func (c *Cache) Bytes() int64 { return int64(len(c.pages)) * int64(c.layout.pageWords()) * 4 }

// Truncate forgets all positions from n on, and keeps the memory. It does nothing when the cache is not longer.
func (c *Cache) Truncate(n int) { c.n = min(c.n, max(n, 0)) }

// Release empties the cache and gives its memory to the model's other caches or the garbage collector. The cache can be
// used again. Do not call it during a pass over the cache.
func (c *Cache) Release() {
	for _, p := range c.pages {
		c.pool.Put(p)
	}
	c.pages, c.n = nil, 0
}

// reserve makes room for n positions.
func (c *Cache) reserve(n int) {
	for len(c.pages)*PageTokens < n {
		p, ok := c.pool.Get().(*page)
		if !ok {
			p = &page{words: make([]float32, c.layout.pageWords())}
		}
		c.pages = append(c.pages, p)
	}
}

// keys returns the rest of a page, starting at the keys of one head. It returns nil if the cache has no such page.
func (c *Cache) keys(page, layer, head int) []float32 {
	if page >= len(c.pages) {
		return nil
	}
	return c.pages[page].words[(layer*c.layout.heads+head)*c.layout.headWords():]
}

// values returns the rest of a page, starting at one head's panel of values for dimension dim. It returns nil if the cache has no such
// page.
func (c *Cache) values(page, layer, head, dim int) []float32 {
	if page >= len(c.pages) {
		return nil
	}
	return c.keys(page, layer, head)[(c.layout.dim+dim)*PageTokens:]
}

// store writes one head's key and value [HeadDim] at a position.
func (c *Cache) store(pos, layer, head int, key, value []float32) {
	page, at := pos/PageTokens, pos%PageTokens
	keys := c.keys(page, layer, head)
	for i, v := range key {
		keys[i*PageTokens+at] = v
	}
	for dim := 0; dim < len(value); dim += kernel.Panel {
		copy(c.values(page, layer, head, dim)[at*kernel.Panel:][:kernel.Panel], value[dim:])
	}
}
