package sim

import (
	"encoding/binary"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/vec/naive"
	"github.com/serry-project/serry/pg"
)

var le = binary.LittleEndian

func mix(x uint64) uint64 {
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// element returns word j of a process's input to a call. It is a hash, so a word from another process or call is noticed, and it is never
// 0.
func element(slot int, inc uint32, call uint64, salt, j int) uint64 {
	return mix(mix(uint64(slot)<<32|uint64(inc))^mix(call*0x9e3779b97f4a7c15+uint64(salt))+uint64(j)*0x632be59bd9b4e019) | 1
}

func fill(b []byte, slot int, inc uint32, call uint64, salt int) {
	for j := 0; 8*j+8 <= len(b); j++ {
		le.PutUint64(b[8*j:], element(slot, inc, call, salt, j))
	}
}

// sum returns the checksum of an output: the sum of a hash of each word and its position. Words that are 0 add nothing.
func sum(b []byte) uint64 { return sumAt(b, 0) }

// consume returns the checksum of a call's output, and overwrites both buffers as a program would. A link that still uses them then causes
// a wrong result.
func consume(in, out []byte) uint64 {
	s := sum(out)
	clear(in)
	clear(out)
	return s
}

func sumAt(b []byte, at int) (s uint64) {
	for j := 0; 8*j+8 <= len(b); j++ {
		s += place(le.Uint64(b[8*j:]), at+j)
	}
	return s
}

func place(x uint64, j int) uint64 {
	if x == 0 {
		return 0
	}
	return mix(x + uint64(j)*0xd1342543de82ef95)
}

// drawType gives one step in five a random type and reduction. The other steps sum i64, which exposes every wrong contribution. If the
// order of summation is free, all steps sum i64, because a floating-point sum then has no single right result.
func (st *step) drawType(x uint64, anyOrder bool) {
	st.dt, st.reduce = dtype.I64, dtype.Sum
	x = mix(x)
	if x%5 != 0 || anyOrder {
		return
	}
	reduces := st.op == history.AllReduce || st.op == history.Reduce || st.op == history.ReduceScatter
	for types, ops := dtype.All(), dtype.Ops(); ; {
		x = mix(x + 1)
		st.dt, st.reduce = types[x%uint64(len(types))], ops[x>>32%uint64(len(ops))]
		if 8*(st.n|st.cut)%st.dt.Size() == 0 && (!reduces || dtype.Reducible(st.dt, st.reduce) == nil) {
			return
		}
	}
}

// factor returns a slot's factor in a PremulSum.
func factor(slot int) float64 { return float64(slot + 2) }

// reduced computes the expected reduction of a step over the members that an event reports.
func (w *World) reduced(st *step, e *history.Event, salt int) []byte {
	srcs, n := make([][]byte, len(w.slots[e.Group])), 0
	for rank, slot := range w.slots[e.Group] {
		if !e.Set.Has(slot) {
			continue
		}
		b := make([]byte, 8*st.n)
		fill(b, slot, w.incAt(slot, e.Epoch), e.Call, salt)
		if st.reduce == dtype.PremulSum {
			b = naive.Scale(b, st.dt, factor(slot))
		}
		srcs[rank] = b
		n++
	}
	if n == 0 {
		return nil
	}
	return naive.Reduce(srcs, st.dt, st.reduce, n)
}

// input allocates an input buffer. Half of the large ones are in shared memory, where peers read them directly, as long as it has room.
func (p *proc) input(n int, call uint64) []byte {
	if n > 8<<10 && mix(call+uint64(p.pid))%2 == 0 {
		if b := p.seat.Shared(n); b != nil {
			return b
		}
	}
	return make([]byte, n)
}

// buffers allocates and fills the buffers of a step, and returns its call.
func (p *proc) buffers(st *step, g *pg.Group, call uint64) (in, out []byte, c *collectives.Call) {
	size, n := g.Size(), 8*st.n
	c = &collectives.Call{DType: st.dt, Reduce: st.reduce, Factor: factor(p.slot)}
	parts := func() []int {
		x := make([]int, max(len(g.Slots()), p.w.capacityOf(st.group)))
		for r := range size {
			x[r] = n
		}
		return x
	}
	switch st.op {
	case history.Barrier:
		c.Kind = collectives.Barrier
	case history.AllReduce:
		c.Kind = collectives.AllReduce
		in = p.input(n, call)
		fill(in, p.slot, p.inc, call, 0)
		out = in
		if !st.inPlace {
			out = make([]byte, n)
		}
	case history.AllGather:
		c.Kind, c.OutParts = collectives.AllGather, parts()
		in, out = p.input(n, call), make([]byte, n*size)
		fill(in, p.slot, p.inc, call, 0)
	case history.AllToAll:
		c.Kind, c.InParts, c.OutParts = collectives.AllToAll, parts(), parts()
		in, out = p.input(n*size, call), make([]byte, n*size)
		for r, s := range g.Slots() {
			fill(in[r*n:(r+1)*n], p.slot, p.inc, call, 1+s)
		}
	case history.Broadcast:
		c.Kind, c.Root = collectives.Broadcast, st.root%p.w.baseOf(st.group, g)
		in = p.input(n, call)
		if g.Rank() == c.Root {
			fill(in, p.slot, p.inc, call, 0)
		}
		out = in
	case history.Reduce:
		c.Kind, c.Root = collectives.Reduce, st.root%p.w.baseOf(st.group, g)
		in = p.input(n, call)
		fill(in, p.slot, p.inc, call, 0)
		if st.inPlace { // in place, the buffer of a rank other than the root must not change
			out = in
		} else if g.Rank() == c.Root {
			out = make([]byte, n)
		}
	case history.Gather:
		c.Kind, c.Root = collectives.Gather, st.root%p.w.baseOf(st.group, g)
		in = p.input(n, call)
		if g.Rank() == c.Root {
			out = make([]byte, n*size)
			if st.inPlace {
				in = out[g.Rank()*n:][:n]
			}
		}
		fill(in, p.slot, p.inc, call, 0)
	case history.ReduceScatter, history.Scatter:
		c.Kind = collectives.ReduceScatter
		if st.op == history.Scatter {
			c.Kind, c.Root = collectives.Scatter, st.root%p.w.baseOf(st.group, g)
		}
		out = make([]byte, n)
		if st.op == history.ReduceScatter || g.Rank() == c.Root {
			in = p.input(n*size, call)
			for r, s := range g.Slots() {
				fill(in[r*n:(r+1)*n], p.slot, p.inc, call, 1+s)
			}
			if st.inPlace {
				out = in[g.Rank()*n:][:n]
			}
		}
	}
	c.In, c.Out = in, out
	if st.cut > 0 && c.Kind != collectives.Barrier {
		c.In, c.Ins = nil, cut(in, 8*st.cut)
		c.Out, c.Outs = nil, cut(out, 8*st.cut)
	}
	return in, out, c
}

// cut splits a buffer into pieces of n bytes.
func cut(b []byte, n int) (ps [][]byte) {
	for ; len(b) > n; b = b[n:] {
		ps = append(ps, b[:n])
	}
	return append(ps, b)
}

// want computes the checksum that a process must have got from the members that it reports. It uses none of the code under test.
func (w *World) want(slot int, e *history.Event) (uint64, bool) {
	at := int(e.Call>>20) - 1
	if at >= len(w.steps) || e.Op == history.Boundary || e.Op == history.Step || e.Op == history.Resume {
		return 0, false
	}
	st := &w.steps[at]
	all := w.slots[e.Group]
	rank := 0
	var s uint64
	op, salt, root := e.Op, 0, all[st.root%w.base(e.Group)]
	switch op {
	case history.Reduce, history.Gather: // the root gets the result of all_reduce or all_gather
		if slot != root {
			if op == history.Reduce && st.inPlace {
				for j := range st.n {
					s += place(element(slot, w.incAt(slot, e.Epoch), e.Call, 0, j), j)
				}
			}
			return s, true
		}
		op = map[history.Op]history.Op{history.Reduce: history.AllReduce, history.Gather: history.AllGather}[op]
	case history.ReduceScatter:
		op, salt = history.AllReduce, 1+slot
	case history.Scatter:
		op, salt = history.Broadcast, 1+slot
	}
	switch op {
	case history.AllReduce:
		if st.dt != dtype.I64 || st.reduce != dtype.Sum {
			return sum(w.reduced(st, e, salt)), true
		}
		for j := range st.n {
			x := uint64(0)
			for c := e.Set.Next(0); c >= 0; c = e.Set.Next(c + 1) {
				x += element(c, w.incAt(c, e.Epoch), e.Call, salt, j)
			}
			s += place(x, j)
		}
	case history.AllGather, history.AllToAll, history.Pair:
		for _, c := range all {
			if e.Set.Has(c) {
				for j := range st.n {
					switch inc := w.incAt(c, e.Epoch); op {
					case history.AllGather:
						s += place(element(c, inc, e.Call, 0, j), rank*st.n+j)
					case history.AllToAll:
						s += place(element(c, inc, e.Call, 1+slot, j), rank*st.n+j)
					default:
						for k := range 2 {
							s += place(element(c, inc, e.Call, pairSalt(k, slot), j), k<<20+rank<<10+j)
						}
					}
				}
			}
			rank++
		}
	case history.Broadcast:
		if !e.Set.Has(root) {
			return 1, true // a broadcast must not succeed without its root, so no checksum is right
		}
		for j := range st.n {
			s += place(element(root, w.incAt(root, e.Epoch), e.Call, salt, j), j)
		}
	case history.Barrier:
	default:
		return 0, false
	}
	return s, true
}
