package chaos

import (
	"hash/crc64"
	"slices"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/vec/naive"
)

// The oracle computes the expected results in the simplest way, from nothing but the set of contributing ranks.

var crcTable = crc64.MakeTable(crc64.ECMA)

func sum(b []byte) uint64 { return crc64.Checksum(b, crcTable) }

func mix(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// input returns the n elements that rank from sends to rank to. Callers pass 0 for to if all ranks get the same data.
func (o *op) input(from, to, n int) []byte {
	b := make([]byte, n*o.DType.Size())
	h := mix(uint64(o.Step)<<32 | uint64(o.At)<<16 | uint64(from)<<8 | uint64(to))
	naive.Fill(b, o.DType, func() uint64 {
		h = mix(h)
		return h
	})
	return b
}

// factorOf returns a rank's factor in a premul_sum.
func factorOf(rank int) float64 { return float64(rank+2) / 3 }

// pairInput returns what one rank sends to another in the dispatch or the combine of a pair.
func (o *op) pairInput(from, to int, combine bool) []byte {
	p := *o
	if combine {
		p.At += 1000
	}
	return p.input(from, to, o.pairCount(from, to, combine))
}

// want returns a rank's expected result of the operation, if the group ranks in active contribute.
func (o *op) want(rank, size int, active []int) []byte {
	es := o.DType.Size()
	var out []byte
	if rank != o.Root && (o.Kind == "reduce" || o.Kind == "gather") {
		return nil
	}
	switch o.Kind {
	case "all_reduce", "reduce", "reduce_scatter":
		n, to := o.N, 0
		if o.Kind == "reduce_scatter" {
			n, to = o.count(rank, 0), rank
		}
		in := make([][]byte, size)
		for _, r := range active {
			in[r] = o.input(r, to, n)
			if o.Reduce == dtype.PremulSum {
				in[r] = naive.Scale(in[r], o.DType, factorOf(r))
			}
		}
		out = naive.Reduce(in, o.DType, o.Reduce, len(active))
	case "broadcast":
		out = o.input(o.Root, 0, o.N)
	case "scatter":
		out = o.input(o.Root, rank, o.count(rank, 0))
	case "all_gather", "gather":
		for r := range size {
			b := make([]byte, o.count(r, 0)*es)
			if slices.Contains(active, r) {
				b = o.input(r, 0, o.count(r, 0))
			}
			out = append(out, b...)
		}
	case "all_to_all":
		for r := range size {
			b := make([]byte, o.count(r, rank)*es)
			if slices.Contains(active, r) {
				b = o.input(r, rank, o.count(r, rank))
			}
			out = append(out, b...)
		}
	case "pair":
		for _, combine := range []bool{false, true} {
			for _, r := range active {
				out = append(out, o.pairInput(r, rank, combine)...)
			}
		}
	}
	return out
}

// oracle computes the checksum that an operation of the program must have given the rank in a slot, for history.Run.
type oracle struct {
	*Program
	world uint64
	steps map[int]map[uint64]*op // the operations of each step, by call number
	known map[known]uint64
}

// known is the key of a cached checksum: an operation that gives all ranks the same result, and its contributors.
type known struct {
	call uint64
	set  history.Set
}

func newOracle(p *Program, world uint64) *oracle {
	return &oracle{Program: p, world: world, steps: map[int]map[uint64]*op{}, known: map[known]uint64{}}
}

// find returns the operation with a call number, or nil.
func (w *oracle) find(call uint64) *op {
	at := stepOf(call)
	ops, ok := w.steps[at]
	if !ok {
		ops = map[uint64]*op{}
		for _, m := range w.step(at) {
			ops[m.op.place()] = m.op
		}
		w.steps[at] = ops
	}
	return ops[call]
}

func (w *oracle) sum(slot int, e *history.Event) (uint64, bool) {
	o := w.find(e.Call)
	if o == nil {
		return 0, false
	}
	members := o.members(o.Group)
	rank := slices.Index(members, slot)
	switch e.Op {
	case history.Step:
		return sum(o.stepped(slot)), true
	case history.Recv:
		var want []byte
		for i := range int(e.N) {
			want = append(want, o.message(i)...)
		}
		return sum(want), true
	case history.Barrier, history.Send, history.Sub, history.Close, history.Boundary:
		return 0, false
	}
	k := known{e.Call, e.Set}
	if s, ok := w.known[k]; ok && e.Op.SameBits() {
		return s, true
	}
	var active []int
	for i, s := range members {
		if e.Set.Has(s) {
			active = append(active, i)
		}
	}
	s := sum(o.want(rank, len(members), active))
	w.known[k] = s
	return s, true
}
