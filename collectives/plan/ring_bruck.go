package plan

import (
	"slices"

	"github.com/serry-project/serry/internal/base/ops"
)

// This file builds the algorithms that treat the members as a ring: the ring algorithm, pairwise exchange, and Bruck's.

func (b *builder) pairwise() {
	b.giveParts(Plain)
	b.takeParts(Plain)
}

// goes reports whether one member sends a part to another in this operation.
func (b *builder) goes(from, to int) bool {
	return (b.op != ops.Gather || to == b.root) && (b.op != ops.Scatter || from == b.root)
}

func (b *builder) giveParts(f Form) {
	for i := 1; i < b.n; i++ {
		to := b.after(b.me, i)
		block := to
		if b.op == ops.Gather {
			block = b.me
		}
		if b.goes(b.me, to) {
			b.send(to, 0, b.load(block, f))
		}
	}
	if b.goes(b.me, b.me) {
		b.store(b.load(b.me, Plain))
	}
}

func (b *builder) takeParts(f Form) {
	for i := 1; i < b.n; i++ {
		from := b.after(b.me, -i)
		block := from
		if b.op == ops.Scatter {
			block = b.me
		}
		if b.goes(from, b.me) {
			b.store(b.recv(from, 0, f, block)...)
		}
	}
}

// bruck is from Bruck, Ho, Kipnis, Upfal and Weathersby, "Efficient Algorithms for All-to-All Communications in Multiport
// Message-Passing Systems" (1997). Without data it is the dissemination barrier.
func (b *builder) bruck() {
	switch b.op {
	case ops.Barrier:
		for d := 1; d < b.n; d *= 2 {
			b.send(b.after(b.me, -d), tag(d, 0))
			b.recv(b.after(b.me, d), tag(d, 0), Plain)
		}
	case ops.AllGather:
		b.store(b.concatenate(b.load(b.me, Plain))...)
	case ops.Broadcast:
		vs := b.scatter()
		if got := b.concatenate(vs[0]); b.me != b.root {
			vs = got
		}
		b.store(vs...)
	case ops.AllReduce:
		vs := b.concatenate(b.load(0, Plain))
		for i, v := range vs {
			b.at(b.ranks[b.after(b.me, i)], v)
		}
		b.sum(true, vs...)
	case ops.AllToAll:
		b.giveParts(Rest)
		b.index() // send the lengths first, so that a rank detects a mismatch before it waits for the part itself
		b.takeParts(Rest)
	}
}

// blocks returns the blocks of n consecutive members, starting at the given distance after this one.
func (b *builder) blocks(places, n int) (ks []int) {
	for i := range n {
		ks = append(ks, b.after(b.me, places+i)%b.s.Blocks)
	}
	return ks
}

// concatenate gathers one value from every member. It returns them in ring order, starting with this member's.
func (b *builder) concatenate(own int32) []int32 {
	vs := []int32{own}
	for d := 1; d < b.n; d *= 2 {
		n := min(d, b.n-d)
		b.send(b.after(b.me, -d), tag(d, 0), vs[:n]...)
		vs = append(vs, b.recv(b.after(b.me, d), tag(d, 0), Plain, b.blocks(d, n)...)...)
	}
	return vs
}

// scatter distributes the root's blocks along a binomial tree. It returns the blocks that have passed through this member, its own first.
func (b *builder) scatter() (vs []int32) {
	i := b.after(b.me, -b.root)
	span := i & -i
	if i == 0 {
		span = 1 << log2(int64(b.n))
		for _, k := range b.blocks(0, b.n) {
			vs = append(vs, b.load(k, Plain))
		}
	} else {
		vs = b.recv(b.after(b.me, -span), 0, Plain, b.blocks(0, min(span, b.n-i))...)
	}
	for d := span / 2; d > 0; d /= 2 {
		if d < len(vs) {
			b.send(b.after(b.me, d), 0, vs[d:min(2*d, len(vs))]...)
		}
	}
	return vs
}

// index builds Bruck's all_to_all. For each destination it sends a Cell: the part's length, followed by the part itself if it has at
// most CellBytes. The Cell for the member at distance i takes one hop for each bit that is set in i. Larger parts are sent directly.
//
// Every all_to_all works this way, because all ranks must choose the same algorithm. They cannot choose by size, since only its sender
// and receiver know a part's size, nor by whether the caller passed explicit sizes, since that may differ between ranks.
func (b *builder) index() {
	vs := make([]int32, b.n)
	for i := 1; i < b.n; i++ {
		vs[i] = b.load(b.after(b.me, i), Cell)
	}
	for d := 1; d < b.n; d *= 2 {
		var out []int32
		var places, blocks []int
		for i, v := range vs {
			if i&d != 0 {
				out, places, blocks = append(out, v), append(places, i), append(blocks, b.after(b.me, -i))
			}
		}
		b.send(b.after(b.me, d), tag(d, 0), out...)
		for j, v := range b.recv(b.after(b.me, -d), tag(d, 0), Cell, blocks...) {
			vs[places[j]] = v
		}
	}
	b.store(vs[1:]...)
}

// ring builds the ring algorithm. The ring visits all members of one host before it goes on to the next host.
func (b *builder) ring() {
	order := slices.Concat(b.hosts...)
	place := slices.Index(order, b.me)
	before := func(places int) int { return order[b.after(place, -places)] }
	v := b.load(before(1), Plain)
	for i := 1; i < b.n; i++ {
		b.send(before(-1), tag(i, 0), v)
		got := b.recv(before(1), tag(i, 0), formOf(i), before(i+1))[0]
		v = b.sum(i == b.n-1, b.at(0, got), b.at(1, b.load(before(i+1), Plain)))
	}
	for i := 1; i < b.n && b.op == ops.AllReduce; i++ {
		b.send(before(-1), tag(i, 1), v)
		v = b.recv(before(1), tag(i, 1), Plain, before(i))[0]
		b.store(v)
	}
}
