package plan

import (
	"maps"
	"math/bits"
	"slices"

	"github.com/serry-project/serry/internal/base/ops"
)

// tree gives the leaf of each member, ascending, in a binary tree whose other leaves are absent. With ranks as leaves, it is the fixed
// order of summation.
//
// Recursive halving keeps that order, and so does not need AnyOrder: if the distance doubles from 1 while the slices halve, the sums are
// those of the fixed tree. Halving and doubling follow the tree with its absent ranks, at the cost of an uneven load.
type tree []int

func (t tree) height() int { return bits.Len(uint(t[len(t)-1])) }

// node returns the members, lo to hi, under the node that is level levels above a leaf.
func (t tree) node(leaf, level int) (lo, hi int) {
	first := leaf >> level << level
	lo, _ = slices.BinarySearch(t, first)
	hi, _ = slices.BinarySearch(t, first+1<<level)
	return lo, hi
}

func (t tree) count(leaf, level int) int {
	lo, hi := t.node(leaf, level)
	return hi - lo
}

// holder returns the member under a node that holds the node's sum of a block: the block's owner, or else the member whose position is most
// similar.
func (t tree) holder(leaf, level, owner int) int {
	for level--; level >= 0; level-- {
		leaf = leaf&^(1<<level) | t[owner]&(1<<level)
		if t.count(leaf, level) == 0 {
			leaf ^= 1 << level
		}
	}
	i, _ := t.node(leaf, 0)
	return i
}

// isSubtree reports whether the members, ascending, are exactly those under one node.
func (t tree) isSubtree(ms []int) bool {
	first, last := t[ms[0]], t[ms[len(ms)-1]]
	return t.count(first, bits.Len(uint(first^last))) == len(ms)
}

// subtrees splits the members, ascending, into as few subtrees as possible.
func (t tree) subtrees(ms []int) [][]int {
	if t.isSubtree(ms) {
		return [][]int{ms}
	}
	_, mid := t.node(t[ms[0]], bits.Len(uint(t[ms[0]]^t[ms[len(ms)-1]]))-1)
	i, _ := slices.BinarySearch(ms, mid)
	return append(t.subtrees(ms[:i]), t.subtrees(ms[i:])...)
}

// shape returns the number of levels that join two nodes, and the total over those levels of the peers that a member of the smaller node
// must serve.
func (t tree) shape() (levels, fan int64) {
	for level := range t.height() {
		most := int64(0)
		for leaf := 0; leaf <= t[len(t)-1]; leaf += 2 << level {
			if a, b := t.count(leaf, level), t.count(leaf+1<<level, level); a > 0 && b > 0 {
				most = max(most, ceil(int64(max(a, b)), int64(min(a, b))))
			}
		}
		levels, fan = levels+min(most, 1), fan+most
	}
	return levels, fan
}

// join returns the sum of this rank's node at a level and its sibling.
func (b *builder) join(t tree, level int, ours, theirs int32) int32 {
	side := t[b.me] >> level & 1
	return b.sum(t.count(t[b.me], level+1) == b.n, b.at(side, ours), b.at(1-side, theirs))
}

func (b *builder) doubling() {
	t, v := tree(b.ranks), b.load(0, Plain)
	for level := range t.height() {
		lo, hi := t.node(t[b.me], level)
		from, to := t.node(t[b.me]^1<<level, level)
		if from == to {
			continue
		}
		for i := from + b.me - lo; i < to; i += hi - lo {
			b.send(i, tag(level, 0), v)
		}
		v = b.join(t, level, v, b.recv(from+(b.me-lo)%(to-from), tag(level, 0), formOf(to-from), 0)[0])
	}
}

func (b *builder) binomial() { b.climb(b.ranks, []int{b.root}) }

func (b *builder) halving() { b.climb(b.ranks, upTo(b.n)) }

// rabenseifner is recursive halving in another tree, whose lowest level folds the ranks onto a power of two. Only that folding changes the
// order of summation.
func (b *builder) rabenseifner() {
	var t tree
	var owners []int
	for i := range b.s.Blocks {
		owners, t = append(owners, len(t)), append(t, 2*i)
		if i < b.n-b.s.Blocks {
			t = append(t, 2*i+1)
		}
	}
	b.climb(t, owners)
}

func upTo(n int) []int {
	s := make([]int, n)
	for i := range s {
		s[i] = i
	}
	return s
}

// edges lists blocks by the member at the other end.
type edges map[int][]int

func (e edges) all(yield func(member int, blocks []int) bool) {
	for _, m := range slices.Sorted(maps.Keys(e)) {
		if !yield(m, e[m]) {
			return
		}
	}
}

// ways returns, for each level, the blocks that a member sends on their way up to their owners, and those that it receives.
func (t tree) ways(me int, owners []int) (gives, takes []edges) {
	held := upTo(len(owners))
	for level := range t.height() {
		gives, takes = append(gives, edges{}), append(takes, edges{})
		sibling := t[me] ^ 1<<level
		if t.count(sibling, level) == 0 {
			continue
		}
		var kept []int
		for _, k := range held {
			e, other := gives[level], t.holder(sibling, level, owners[k])
			if (t[owners[k]]^t[me])&(1<<level) == 0 {
				e, kept = takes[level], append(kept, k)
			}
			e[other] = append(e[other], k)
		}
		held = kept
	}
	return gives, takes
}

// climb sums each block up the tree to its owner, and spreads it back the same way, as far as the operation asks for either.
func (b *builder) climb(t tree, owners []int) {
	gives, takes := t.ways(b.me, owners)
	vs := make([]int32, len(owners))
	sendAll := func(e edges, tag uint32) {
		for to, blocks := range e.all {
			var these []int32
			for _, k := range blocks {
				these = append(these, vs[k])
			}
			b.send(to, tag, these...)
		}
	}
	if reduces(b.op) {
		for k := range vs {
			vs[k] = b.load(k, Plain)
		}
		for level := range t.height() {
			sendAll(gives[level], tag(level, 0))
			for from, blocks := range takes[level].all {
				for i, v := range b.recv(from, tag(level, 0), formOf(t.count(t[from], level)), blocks...) {
					vs[blocks[i]] = b.join(t, level, vs[blocks[i]], v)
				}
			}
		}
		if b.op != ops.AllReduce {
			return
		}
	} else if b.me == b.root {
		vs[0] = b.load(0, Plain)
		b.store(vs[0])
	}
	for level := t.height() - 1; level >= 0; level-- {
		sendAll(takes[level], tag(level, 1))
		for from, blocks := range gives[level].all {
			got := b.recv(from, tag(level, 1), Plain, blocks...)
			b.store(got...)
			for i, v := range got {
				vs[blocks[i]] = v
			}
		}
	}
}
