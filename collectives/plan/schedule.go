package plan

import (
	"cmp"
	"math/bits"
	"slices"

	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/base/wire"
)

// Schedule lists the steps of one rank in an operation. It is independent of the operation's size and data type.
//
// The message is split into blocks (Layout), and each block into pieces. The steps run once per wave, and wave w works on piece w of every
// block. This bounds the size of messages, keeps the data in flight in the caches, and overlaps the rounds of several waves. After the
// first wave, empty messages are omitted.
type Schedule struct {
	Layout
	Ranks  []int // the rank of each member
	Steps  []Step
	Values []Value
}

// Layout describes how a message is split. It is equal on all ranks.
type Layout struct {
	Blocks int // the number of blocks: one per member if the operation has parts, and otherwise that many equal shares of the message
	Lanes  int // the number of waves that are in progress at once
	Place  int // the bytes that each piece takes in the staging buffer; block b of lane l is at (l*Blocks+b)*Place. 0 if no values are shared

	message int // the size of the largest message that travels in a frame
	read    int // the size of the largest message that its receiver reads
	widest  int // the most values that any message holds

	readPiece int // if not 0, ReadPiece returns this size instead of computing one
}

const (
	// MostLanes bounds Layout.Lanes.
	MostLanes   = 16
	usualLanes  = 4
	sharedLanes = 2

	// Align is the size of the largest element. Pieces and equal shares are multiples of it.
	Align = 16
	// CellBytes is the size of the largest part that a Cell carries.
	CellBytes = 256
	// InlineBytes is the size up to which data for another host travels in a frame. Larger data is cut into frames
	// (Planner.Pushes), or its receiver reads it.
	InlineBytes = wire.MaxPayload
	// readBytes limits the size of a message that its receiver reads. directBytes is the higher limit for a message that is neither summed
	// nor passed on, since dividing that into waves would gain nothing.
	readBytes   = 1 << 20
	directBytes = 4 << 20
	// Stages is the number of stages. Step.Stage is always lower.
	Stages = 3
)

// Piece returns how many bytes of a block one wave covers, so that every message fits in a frame. widen is Request.Widen.
func (l *Layout) Piece(widen int) int { return l.piece(l.message, widen) }

// ReadPiece is like Piece, for an operation whose large messages are read by their receivers.
func (l *Layout) ReadPiece(widen int) int { return cmp.Or(l.readPiece, l.piece(l.read, widen)) }

func (l *Layout) piece(message, widen int) int {
	n := max(Align, message/widen/l.widest&^(Align-1))
	if l.Place > 0 {
		return min(n, l.Place)
	}
	return n
}

// Value is a piece of a block that a rank holds during a wave. One step creates it, and it never changes.
type Value struct {
	Block  int32
	Leaf   int32 // the value's position in the summation tree of the Sum step that uses it
	Form   Form
	Input  bool // a Load step creates it
	Stored bool // a Store step writes it to the output
	Read   bool // another step reads it after that Store
	Sent   bool // a Send step sends it
}

// Form is the encoding of a Value.
type Form uint8

// These are the forms. The last two are for AllToAll, where a rank that passes a part on does not know its size.
const (
	Plain   Form = iota // elements of the operation's type
	Partial             // a partial sum: not rounded, not divided
	Cell                // the length of a part, followed by the part itself if it has at most CellBytes; empty after the first wave
	Rest                // a part that is too large for its Cell; for a smaller part, no message is sent
)

// Step is one action of a Schedule. Steps run in order.
type Step struct {
	Do     Action
	Stage  uint8  // for a Share, its stage; for a Send or Recv, the stage at which the value was shared, so that a local peer needs no frame
	Peer   int    // the rank to send to or receive from
	Tag    uint32 // distinguishes the messages that one rank sends to another within a wave
	Values []int32
}

// Action is what a Step does to its values.
type Action uint8

// These are the actions.
const (
	Load     Action = iota // take the values from the input
	Store                  // write the values to the output
	Send                   // send the values to Peer in one message
	Recv                   // wait for one message from Peer with the values
	Share                  // copy the values into the staging buffer, for the other ranks of this host
	Sum                    // compute the first value as the reduction of the others, which all have the same form
	SumStore               // like Sum, but write the result straight to the output
)

type scheduleKey struct {
	id         ID
	op         ops.Op
	rank, root int
}

// keptSchedules limits a Planner's cache of schedules, which has an entry for each root.
const keptSchedules = 256

// Schedule returns a rank's schedule for an algorithm. The algorithm must be one that has a schedule, and Choose must have returned it for
// this operation. root must be a member if the operation has a root, and is ignored otherwise.
func (p *Planner) Schedule(id ID, op ops.Op, rank, root int) *Schedule {
	if op != ops.Broadcast && op != ops.Reduce && op != ops.Gather && op != ops.Scatter {
		root = p.ranks[0]
	}
	k := scheduleKey{id, op, rank, root}
	if s := p.schedules[k]; s != nil {
		return s
	}
	b := &builder{Planner: p, op: op, n: len(p.ranks), me: slices.Index(p.ranks, rank), root: slices.Index(p.ranks, root)}
	b.s = &Schedule{Layout: p.layout(id, op, b.root), Ranks: p.ranks}
	if id == OneShot {
		b.oneShot()
	} else {
		table[id-1].build(b)
	}
	if len(p.schedules)%keptSchedules == 0 {
		p.schedules = map[scheduleKey]*Schedule{}
	}
	p.schedules[k] = b.s
	return b.s
}

// parted reports whether the operation's message consists of one part for each rank.
func parted(op ops.Op) bool {
	return op != ops.Barrier && op != ops.AllReduce && op != ops.Reduce && op != ops.Broadcast
}

func (p *Planner) place() int { return p.opts.SlotBytes / sharedLanes / len(p.ranks) &^ 63 }

// lanes returns how many waves may be in progress at once. Without RDMA the pieces are small, so a small group needs more waves to keep its
// sockets busy. Two ranks are an exception: more waves make their all_reduce slower.
func (p *Planner) lanes() int {
	if !p.Pushes() || len(p.ranks) <= 2 {
		return usualLanes
	}
	return min(max(usualLanes*MostLanes/len(p.ranks), usualLanes), MostLanes)
}

func (p *Planner) layout(id ID, op ops.Op, root int) Layout {
	n := len(p.ranks)
	l := Layout{Blocks: n, Lanes: p.lanes(), message: min(wire.MaxPayload, p.opts.SlotBytes), widest: 1}
	l.read = l.message
	if l.message == wire.MaxPayload {
		l.read = readBytes
		if id == Pairwise || id == Slices && (op == ops.AllGather || op == ops.Broadcast && n == 2) {
			l.read = directBytes
		}
	}
	switch id {
	case Slices:
		if op == ops.Broadcast {
			l.Blocks--
		}
	case TwoLevel:
		l.Lanes, l.Place = sharedLanes, p.place()
		if op == ops.Broadcast {
			l.Blocks -= len(p.hosts[hostOf(p.hosts)[root]])
		}
	case OneShot, Doubling, Binomial:
		l.Blocks = 1
	case Bruck:
		if op == ops.AllReduce {
			l.Blocks = 1
		}
		if op != ops.AllToAll {
			l.widest = n / 2
		}
	case Halving:
		l.widest = n
		if n&(n-1) == 0 && p.ranks[n-1] == n-1 {
			l.widest /= 2
		}
	case Rabenseifner:
		l.Blocks = 1 << (bits.Len(uint(n)) - 1)
		l.widest = l.Blocks
		if l.Blocks == n {
			l.widest /= 2
		}
	}
	if p.opts.GPU {
		return l.onGPU()
	}
	return l
}

// builder writes one member's Schedule. It identifies the members by their index, from 0 to n-1.
type builder struct {
	*Planner
	s           *Schedule
	op          ops.Op
	n, me, root int
}

// after returns the member at a distance after another in the ring.
func (b *builder) after(i, places int) int { return (i + places + b.n) % b.n }

func tag(round, k int) uint32 { return uint32(round<<16 | k) }

func (b *builder) value(block int, f Form) int32 {
	b.s.Values = append(b.s.Values, Value{Block: int32(block), Form: f})
	return int32(len(b.s.Values) - 1)
}

func (b *builder) step(s Step, vs ...int32) {
	s.Values = slices.Clone(vs)
	for _, v := range vs {
		x := &b.s.Values[v]
		x.Read, x.Stored, x.Sent = s.Do != Store, x.Stored || s.Do == Store, x.Sent || s.Do == Send
	}
	b.s.Steps = append(b.s.Steps, s)
}

func (b *builder) load(block int, f Form) int32 {
	v := b.value(block, f)
	b.s.Values[v].Input = true
	b.step(Step{Do: Load}, v)
	return v
}

func (b *builder) store(vs ...int32) { b.step(Step{Do: Store}, vs...) }

func (b *builder) send(to int, tag uint32, vs ...int32) {
	b.step(Step{Do: Send, Peer: b.ranks[to], Tag: tag}, vs...)
}

func (b *builder) recv(from int, tag uint32, f Form, blocks ...int) (vs []int32) {
	for _, k := range blocks {
		vs = append(vs, b.value(k, f))
	}
	b.step(Step{Do: Recv, Peer: b.ranks[from], Tag: tag}, vs...)
	return vs
}

// at sets the position of a value in the summation tree of the next sum that uses it.
func (b *builder) at(leaf int, v int32) int32 {
	b.s.Values[v].Leaf = int32(leaf)
	return v
}

// sum adds a step that reduces values of one block. The last sum of a block is its result, and is stored in the output if this rank
// receives that result.
func (b *builder) sum(last bool, vs ...int32) int32 {
	block := int(b.s.Values[vs[0]].Block)
	if slices.ContainsFunc(vs, func(v int32) bool { return b.s.Values[v].Form == Partial }) {
		for i, v := range vs {
			if x := b.s.Values[v]; x.Form == Plain {
				vs[i] = b.at(int(x.Leaf), b.sum(false, v))
			}
		}
	}
	do, form := Sum, Partial
	if last {
		form = Plain
		if b.op != ops.Reduce || b.me == b.root {
			do = SumStore
		}
	}
	v := b.value(block, form)
	b.step(Step{Do: do}, append([]int32{v}, vs...)...)
	return v
}

// formOf returns the form in which the sum of that many members' inputs is sent: a single input stays Plain.
func formOf(members int) Form {
	if members == 1 {
		return Plain
	}
	return Partial
}
