package chaos

import (
	"fmt"
	"math/rand/v2"
	"slices"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/wire"
)

// Program is what all ranks run. It is drawn from the seed, and consists of steps of moves. A move starts an operation of one group, or
// waits for it, or does both.
type Program struct {
	Seed  uint64
	Ranks int // the number of initial ranks, at least 3
	// Sync makes a rank wait for each operation at once, so that it is never in more than one.
	Sync bool
}

const (
	slotSize    = 16 << 10 // small, so that many operations take several chunks
	inlineBytes = 512      // small, so that about half of the data between hosts is read instead of sent
	halfSlot    = slotSize / 2
)

// capacity returns the number of slots of the world.
func (p *Program) capacity() int { return 2 * p.Ranks }

// groupNames are the groups that live as long as the program, in the order in which they are made. W is the world, P runs
// pairs, E the steps of package ep. D is made and closed in some steps.
var groupNames = []string{"W", "A", "B", "C", "P", "E"}

// members lists the slots of a group.
func (p *Program) members(group string) []int {
	n := p.Ranks
	upTo := func(lo, hi int) (s []int) {
		for ; lo < hi; lo++ {
			s = append(s, lo)
		}
		return s
	}
	switch group {
	case "W":
		return upTo(0, p.capacity())
	case "A":
		return upTo(0, max(2, 3*n/4))
	case "B":
		return upTo(max(1, n/4), n)
	case "C":
		return []int{0, n - 1}
	case "D":
		return []int{0, 1, n - 1}
	}
	return upTo(0, n)
}

// op is one operation of the program.
type op struct {
	*Program
	Step, At int // its position in the program
	Group    string
	Kind     string // the name of a collectives.Kind, or pair, step, p2p, sub, close or stop
	DType    dtype.DType
	Reduce   dtype.ReduceOp
	N        int // the number of elements, from which the sizes of uneven parts follow
	Root     int // the root; for p2p, the sender
	To       int // for p2p, the receiver
	Messages int // for p2p, the number of messages, of N bytes each
	InPlace  bool
	Cut      int // its buffers are split into pieces of this many elements, unless it is 0
}

func (o *op) String() string {
	return fmt.Sprintf("step %d.%d %s of %s, %v x %d, in place %v", o.Step, o.At, o.Kind, o.Group, o.DType, o.N, o.InPlace)
}

const stopAt = 1000 // the position, within a step, of the all_reduce that ends it

// place returns the operation's position in the program as one number, which is its Call in a history.
func (o *op) place() uint64 { return uint64(o.Step)<<10 | uint64(o.At+1) }

// boundaryCall returns the call number of the Boundary at the start of a step.
func boundaryCall(step int) uint64 { return uint64(step) << 10 }

// stepOf returns the step of a call number.
func stepOf(call uint64) int { return int(call >> 10) }

// code returns the operation's kind in a history.
func (o *op) code() history.Op {
	if o.Kind == "stop" {
		return history.AllReduce
	}
	return history.ParseOp(o.Kind)
}

// move is one call that a rank makes.
type move struct {
	do string // call, start, wait, dispatch, dispatched, combine, combined, p2p
	op *op
}

// step draws the moves of a step.
func (p *Program) step(step int) (moves []move) {
	r := rand.New(rand.NewPCG(p.Seed, uint64(step)))
	at := 0
	draw := func(group string) *op {
		o := &op{Program: p, Step: step, At: at, Group: group}
		at++
		for dtype.Reducible(o.DType, o.Reduce) != nil {
			o.DType, o.Reduce = dtype.All()[r.IntN(len(dtype.All()))], dtype.Ops()[r.IntN(len(dtype.Ops()))]
		}
		o.InPlace = r.IntN(2) == 0
		size := o.DType.Size()
		switch r.IntN(8) {
		case 0:
			o.N = 3*slotSize/size + r.IntN(5000) // several chunks
		case 1:
			o.N = []int{slotSize/size - 1, slotSize / size, slotSize/size + 1, halfSlot / size}[r.IntN(4)]
		case 2:
			o.N = r.IntN(2) // one element or none
		default:
			o.N = 1 + r.IntN(600)
		}
		o.Kind = []string{"all_reduce", "all_reduce", "all_gather", "all_to_all", "broadcast", "barrier", "reduce", "reduce_scatter", "gather", "scatter"}[r.IntN(10)]
		o.Root = r.IntN(len(p.members(group)))
		if group == "W" {
			o.Root = r.IntN(p.Ranks)
		}
		switch o.Kind {
		case "all_gather", "all_to_all", "reduce_scatter", "gather", "scatter":
			o.N = o.N/3 + 1
		}
		if r.IntN(5) == 0 {
			o.Cut = 1 + r.IntN(o.N+1)
		}
		return o
	}
	message := func(group string) *op {
		n := min(len(p.members(group)), p.Ranks)
		o := &op{Program: p, Step: step, At: at, Group: group, Kind: "p2p", DType: dtype.U8, Root: r.IntN(n), Messages: 1 + r.IntN(4)}
		at++
		o.To = (o.Root + 1 + r.IntN(n-1)) % n
		switch r.IntN(8) {
		case 0:
			o.N = wire.MaxPayload + r.IntN(1000) // several frames
		case 1:
			o.N = r.IntN(2)
		default:
			o.N = 1 + r.IntN(2000)
		}
		return o
	}
	groups := []string{"W", "A", "B", "C"}
	var open []*op // started and not yet waited for, in order
	for n := 6 + r.IntN(6); n > 0; n-- {
		g := groups[r.IntN(len(groups))]
		switch k := r.IntN(13); {
		case k < 4 && len(open) < 4:
			o := draw(g)
			open = append(open, o)
			moves = append(moves, move{do: "start", op: o})
		case k < 6 && len(open) > 0:
			i := r.IntN(len(open))
			moves = append(moves, move{do: "wait", op: open[i]})
			open = append(open[:i:i], open[i+1:]...)
		case k == 6:
			o := &op{Program: p, Step: step, At: at, Group: "P", Kind: "pair", DType: dtype.U8, N: 1 + r.IntN(900)}
			at++
			moves = append(moves, move{do: "dispatch", op: o})
			if r.IntN(2) == 0 {
				moves = append(moves, move{do: "call", op: draw(g)})
			}
			moves = append(moves, move{do: "dispatched", op: o}, move{do: "combine", op: o}, move{do: "combined", op: o})
		case k == 7 || k == 8:
			moves = append(moves, move{do: "p2p", op: message(g)})
		case k == 9:
			moves = append(moves, move{do: "call", op: &op{Program: p, Step: step, At: at, Group: "E", Kind: "step", DType: dtype.F32, N: 1 + r.IntN(epTokens)}})
			at++
		default:
			moves = append(moves, move{do: "call", op: draw(g)})
		}
	}
	if step%3 == 1 { // a group that lives for one step
		sub := &op{Program: p, Step: step, At: at, Group: "D", Kind: "sub"}
		at++
		moves = append(moves, move{do: "call", op: sub})
		for range 2 {
			moves = append(moves, move{do: "call", op: draw("D")})
		}
		moves = append(moves, move{do: "call", op: &op{Program: p, Step: step, At: at, Group: "D", Kind: "close"}})
		at++
	}
	for _, o := range open {
		moves = append(moves, move{do: "wait", op: o})
	}
	if p.Sync {
		moves = slices.DeleteFunc(moves, func(m move) bool { return m.do == "wait" })
		for i := range moves {
			if moves[i].do == "start" {
				moves[i].do = "call"
			}
		}
	}
	return moves
}

// count returns how many elements rank from sends to rank to in an all_to_all. For other operations it returns the size of from's part.
func (o *op) count(from, to int) int {
	if o.Kind == "all_to_all" {
		if o.InPlace {
			return o.N
		}
		return o.N*(1+(from*3+to*5+o.Step)%4)/4 + (from+to)%2
	}
	return o.N*(1+(from*5+o.Step)%4)/4 + from%2
}

// pairCount returns how many bytes rank from sends to rank to in the dispatch or the combine of a pair.
func (o *op) pairCount(from, to int, combine bool) int {
	if combine {
		from, to = to, from
	}
	return o.N * (1 + (from*3+to*5+o.Step)%4) / 4
}

// message returns message i of a p2p.
func (o *op) message(i int) []byte {
	p := *o
	p.At += 1000 * (i + 1)
	return p.input(o.Root, o.To, o.N)
}

// tag returns the tag of a p2p. Its messages share one tag, so that a wrong order is noticed. Each p2p has its own tag, because a failed
// receive leaves its messages queued.
func (o *op) tag() uint32 { return uint32(o.Step<<8 | o.At) }

// call allocates and fills a rank's buffers for the operation, in a group of size ranks. The output has guard areas around it.
func (o *op) call(rank, size int) (c *collectives.Call, g guarded) {
	es := o.DType.Size()
	c = &collectives.Call{DType: o.DType, Root: o.Root, Factor: factorOf(rank)}
	at := -1 // the input's offset in the output, if it is in place
	parts := func() (parts []int, own, total int) {
		for r := range size {
			if r == rank {
				own = total
			}
			parts = append(parts, o.count(r, 0)*es)
			total += parts[r]
		}
		return parts, own, total
	}
	switch o.Kind {
	case "barrier":
		c.Kind = collectives.Barrier
	case "all_reduce":
		c.Kind, c.Reduce = collectives.AllReduce, o.Reduce
		c.In = o.input(rank, 0, o.N)
		c.Out = c.In
		if o.InPlace {
			at = 0
		} else {
			c.Out = dirty(len(c.In))
		}
	case "broadcast":
		c.Kind, at = collectives.Broadcast, 0
		c.Out = dirty(o.N * es)
		c.In = c.Out
		if rank == o.Root {
			copy(c.Out, o.input(rank, 0, o.N))
		}
	case "reduce":
		c.Kind, c.Reduce = collectives.Reduce, o.Reduce
		c.In = o.input(rank, 0, o.N)
		if rank == o.Root {
			c.Out = dirty(len(c.In))
			if o.InPlace {
				c.Out, at = c.In, 0
			}
		}
	case "reduce_scatter", "scatter":
		c.Kind, c.Reduce = collectives.ReduceScatter, o.Reduce
		if o.Kind == "scatter" {
			c.Kind = collectives.Scatter
		}
		parts, own, _ := parts()
		c.InParts = parts
		if o.Kind == "reduce_scatter" || rank == o.Root {
			for r := range size {
				c.In = append(c.In, o.input(rank, r, o.count(r, 0))...)
			}
		}
		if o.InPlace && c.In != nil { // the output lies in the input
			g = guard(c.In)
			c.In = g.inner()
			c.Out = c.In[own : own+parts[rank]]
			return c, g
		}
		c.Out = dirty(parts[rank])
	case "all_gather", "gather":
		c.Kind = collectives.AllGather
		if o.Kind == "gather" {
			c.Kind = collectives.Gather
		}
		parts, own, total := parts()
		c.In, c.OutParts = o.input(rank, 0, o.count(rank, 0)), parts
		if o.Kind == "all_gather" || rank == o.Root {
			c.Out = dirty(total)
			if o.InPlace {
				copy(c.Out[own:], c.In)
				at = own
			}
		}
	case "all_to_all":
		c.Kind = collectives.AllToAll
		c.InParts, c.OutParts = make([]int, size), make([]int, size)
		total := 0
		for r := range size {
			c.InParts[r], c.OutParts[r] = o.count(rank, r)*es, o.count(r, rank)*es
			c.In = append(c.In, o.input(rank, r, o.count(rank, r))...)
			total += c.OutParts[r]
		}
		c.Out = c.In
		if o.InPlace {
			at = 0
		} else {
			c.Out = dirty(total)
		}
	}
	g = guard(c.Out)
	c.Out = g.inner()
	if at >= 0 {
		c.In = c.Out[at : at+len(c.In)]
	}
	return c, g
}

// cut returns the call with its buffers split into pieces, if the operation asks for that.
func (o *op) cut(c *collectives.Call) *collectives.Call {
	if o.Cut == 0 || c.Kind == collectives.Barrier {
		return c
	}
	d := *c
	n := o.Cut * o.DType.Size()
	d.In, d.Ins = nil, slices.Collect(slices.Chunk(c.In, n))
	d.Out, d.Outs = nil, slices.Collect(slices.Chunk(c.Out, n))
	return &d
}

// dirty returns a buffer that is filled with a pattern, as used memory would be.
func dirty(n int) []byte {
	b := make([]byte, n)
	for i := range b {
		b[i] = 0xa5
	}
	return b
}
