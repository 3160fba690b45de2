package prefix

import (
	"slices"

	"github.com/cespare/xxhash/v2"
)

const (
	// maxFormer is the size of one generation of Pool.former. At least this many removed blocks keep their keys.
	maxFormer = 1 << 18

	// maxParts limits the number of store objects that are tracked for one block.
	maxParts = 1024
)

// PoolEvent reports that a store has gained or lost one part of a block on one tier. A block has several parts, because an engine stores
// one object for each parallel rank, and SGLang also stores keys and values separately.
type PoolEvent struct {
	Hash         uint64 // the engines' hash of the block
	Part         uint32
	Stored, Disk bool
}

// Part returns the id that distinguishes an object from the other parts of its block.
func Part(tenant, key string) uint32 {
	return uint32(xxhash.Sum64String(tenant)*base1 + xxhash.Sum64String(key))
}

// Pool tracks which prefixes a shared KV store holds. The store's events name a block only by its hash. The engines' events tell which
// tokens a hash stands for, and the pool remembers that after the engines have evicted the block.
type Pool struct {
	lookup func(hash uint64) []Key

	blocks map[uint64]pooled
	held   map[Key]int32        // the number of whole blocks with each key
	former [2]map[uint64]pooled // removed blocks that may return, as after a master restart; newer generation first

	complete, full bool
	matched        bool // some block has been found in an engine's events
}

// pooled is a block in the store.
type pooled struct {
	keys  []Key // none until an engine has reported the block
	parts []part
}

// part is one store object of a block, with the tiers that hold it.
type part struct {
	id    uint32
	media Medium
}

func (p part) lost() bool    { return p.media == 0 }
func (p part) present() bool { return p.media != 0 }

// NewPool returns an empty pool. lookup returns the keys that end in a block, if an engine has it now.
func NewPool(lookup func(hash uint64) []Key) *Pool {
	return &Pool{lookup: lookup, blocks: map[uint64]pooled{}, held: map[Key]int32{}, former: [2]map[uint64]pooled{{}}}
}

// Reset forgets the contents.
func (p *Pool) Reset() {
	p.complete, p.full = false, false
	if len(p.blocks) > 0 {
		p.former = [2]map[uint64]pooled{p.blocks, p.former[0]}
		p.blocks, p.held = map[uint64]pooled{}, map[Key]int32{}
	}
}

// Complete records that the events since Reset have covered the whole store.
func (p *Pool) Complete() { p.complete = true }

// Exact reports whether a block that Match does not find is certain to be missing from the store. That requires evidence that the store's
// object keys contain the engines' hashes, which is not true of LMCache's keys, for example.
func (p *Pool) Exact() bool { return p.complete && !p.full && p.matched }

// Len returns the number of keys.
func (p *Pool) Len() int { return len(p.held) }

// Match returns how many leading keys the store has. It cannot bisect, because a store evicts from the middle of a prompt too.
func (p *Pool) Match(keys []Key) int {
	for i, k := range keys {
		if p.held[k] == 0 {
			return i
		}
	}
	return len(keys)
}

// Apply updates the pool. Applying an event twice has no further effect.
func (p *Pool) Apply(e PoolEvent) {
	b, known := p.blocks[e.Hash]
	if !known && e.Stored {
		b = p.recall(e.Hash)
	}
	i := slices.IndexFunc(b.parts, func(x part) bool { return x.id == e.Part })
	if i < 0 && !e.Stored {
		return
	}
	if !known && len(p.blocks) >= maxBlocks || i < 0 && len(b.parts) >= maxParts {
		p.full = true
		return
	}
	if known {
		p.count(b, -1)
	}
	if i < 0 {
		i, b.parts = len(b.parts), append(b.parts, part{id: e.Part})
	}
	medium := Host
	if e.Disk {
		medium = Disk
	}
	b.parts[i].media &^= medium
	if e.Stored {
		b.parts[i].media |= medium
	}
	if slices.ContainsFunc(b.parts, part.present) {
		p.blocks[e.Hash] = b
		p.count(b, 1)
		return
	}
	delete(p.blocks, e.Hash)
	if len(p.former[0]) >= maxFormer {
		p.former = [2]map[uint64]pooled{{}, p.former[0]}
	}
	p.former[0][e.Hash] = pooled{keys: b.keys}
}

// Learn looks up the keys of blocks that an engine has just reported, in case the store's events came first.
func (p *Pool) Learn(hashes []uint64) {
	for _, hash := range hashes {
		if b, ok := p.blocks[hash]; ok && len(b.keys) == 0 {
			b.keys = slices.Clone(p.lookup(hash))
			p.blocks[hash] = b
			p.count(b, 1)
		}
	}
}

// recall returns a block that is entering the pool, with the parts that it had before a Reset marked as lost.
func (p *Pool) recall(hash uint64) pooled {
	b, ok := p.former[0][hash]
	if !ok {
		b = p.former[1][hash]
	}
	for i := range b.parts {
		b.parts[i].media = 0
	}
	if len(b.keys) == 0 {
		b.keys = slices.Clone(p.lookup(hash))
	}
	return b
}

// count adds a block's keys to held if n is 1, and removes them if n is -1. No event says how many parts a block needs, so a block counts
// only while it has every part that it ever had.
func (p *Pool) count(b pooled, n int32) {
	if slices.ContainsFunc(b.parts, part.lost) {
		return
	}
	for _, k := range b.keys {
		p.matched = true
		p.held[k] += n
		if p.held[k] == 0 {
			delete(p.held, k)
		}
	}
}
