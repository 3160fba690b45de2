package plan

import (
	"maps"
	"math/bits"
	"slices"

	"github.com/serry-project/serry/internal/base/ops"
)

// tree places the members on the leaves of a binary tree. Entry i is the leaf of member i, in ascending order, and all other leaves are
// empty. If each member's leaf is its rank, the tree is the fixed order of summation.
//
// Recursive halving keeps that order, and so does not need AnyOrder. If the distance between partners doubles from 1 while the slices
// halve, its sums are exactly those of the fixed tree. With inactive ranks it still follows the tree, at the cost of an uneven load.
type tree []int

func (t tree) height() int { return bits.Len(uint(t[len(t)-1])) }

// node returns the range of members, from lo to hi, under the ancestor of a leaf that is the given number of levels above it.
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

// holder returns which member under a node holds that node's partial sum of a block. That is the block's owner if it is under the node, and
// otherwise the member whose position in the node is closest to the owner's position in its own.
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

// isSubtree reports whether the given members, in ascending order, are exactly the members under one node.
func (t tree) isSubtree(ms []int) bool {
	first, last := t[ms[0]], t[ms[len(ms)-1]]
	return t.count(first, bits.Len(uint(first^last))) == len(ms)
}

// subtrees splits the given members, in ascending order, into as few subtrees as possible.
func (t tree) subtrees(ms []int) [][]int {
	if t.isSubtree(ms) {
		return [][]int{ms}
	}
	_, mid := t.node(t[ms[0]], bits.Len(uint(t[ms[0]]^t[ms[len(ms)-1]]))-1)
	i, _ := slices.BinarySearch(ms, mid)
	return append(t.subtrees(ms[:i]), t.subtrees(ms[i:])...)
}

// shape returns two measures for the cost estimate. The first is the number of levels at which two non-empty nodes join. The second is the
// number of peers that a member of the smaller node must serve, summed over those levels.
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

// join adds the steps that sum this rank's node at a level with its sibling node, and returns that sum.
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

// rabenseifner builds Rabenseifner's algorithm. It is recursive halving in a different tree, whose lowest level folds the members onto a
// power of two. Only that folding changes the order of summation.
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

// edges maps a peer to the blocks that this member exchanges with it.
type edges map[int][]int

func (e edges) all(yield func(member int, blocks []int) bool) {
	for _, m := range slices.Sorted(maps.Keys(e)) {
		if !yield(m, e[m]) {
			return
		}
	}
}

// ways returns, for each level of the tree, the blocks that a member sends towards their owners, and the blocks that it receives.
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

// climb adds the steps that sum each block up the tree to its owner, if the operation reduces. If the operation distributes a result, it
// then adds the steps that send it back down the same way.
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
