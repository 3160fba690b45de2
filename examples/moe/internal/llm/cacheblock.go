package llm

import "github.com/serry-project/serry/examples/moe/internal/kernel"

// A block is a packed copy of the keys and values of consecutive positions within one page. It takes KVBytesPerToken for each position.

// Prefix is a read-only snapshot of the positions that a Cache held at some moment, and shares the cache's memory. Another goroutine may
// read it while passes extend the cache, until the cache is truncated or released.
type Prefix struct {
	layout cacheLayout
	pages  []*page
	n      int
}

// Prefix returns the positions that the cache holds now.
func (c *Cache) Prefix() Prefix { return Prefix{c.layout, c.pages, c.n} }

// Len returns the number of positions.
func (p Prefix) Len() int { return p.n }

// ReadBlock fills a block with the keys and values that start at position from.
func (p Prefix) ReadBlock(block []float32, from int) {
	p.layout.eachRun(p.pages[from/PageTokens], from, block, func(inPage, inBlock []float32) { copy(inBlock, inPage) })
}

// WriteBlock copies a block into the cache at position from, which must be at most Len. The cache then ends with the block.
func (c *Cache) WriteBlock(block []float32, from int) {
	c.n = from + len(block)/c.layout.tokenWords()
	c.reserve(c.n)
	c.layout.eachRun(c.pages[from/PageTokens], from, block, func(inPage, inBlock []float32) { copy(inPage, inBlock) })
}

func (l cacheLayout) tokenWords() int { return l.pageWords() / PageTokens }

// eachRun calls f for each contiguous part of a block, with the matching part of the page.
func (l cacheLayout) eachRun(p *page, from int, block []float32, f func(inPage, inBlock []float32)) {
	at, n, words := from%PageTokens, len(block)/l.tokenWords(), p.words
	// A row of keys has one word for each position, and a panel of values has kernel.Panel words for each position.
	runs := func(count, width int) {
		for range count {
			f(words[at*width:(at+n)*width:PageTokens*width], block[:n*width])
			words, block = words[PageTokens*width:], block[n*width:]
		}
	}
	for range l.layers * l.heads {
		runs(l.dim, 1)
		runs(l.valueDim()/kernel.Panel, kernel.Panel)
	}
}
