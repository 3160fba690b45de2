package collectives

import (
	"math"
	"slices"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/compute/blocks"
	"github.com/serry-project/serry/internal/compute/vec"
)

// run executes the plan.Schedule of a group's head operation, wave by wave. A group reuses one run for all operations. It is owned by the
// driver.
type run struct {
	c      *common
	o      *Op
	s      *plan.Schedule
	phase  uint8 // the phase that the run's frames carry: the algorithm's ID, or 0 in the completion hop
	blocks []block
	piece  int // the bytes of each block that one wave covers
	waves  int
	first  int // the oldest wave that is not over
	lanes  [plan.MostLanes]lane
	srcs   [][]byte

	backend     backend
	push        push
	unconfirmed []confirmation
}

// block is the location of one block of the schedule in the caller's input and output.
type block struct {
	in          *buffer
	inAt, inLen int
	at, len     int // the block's offset and length in the output; peers send it with that length too
}

// lane is the state of one wave in progress. Several waves overlap, and wave w runs in lane w modulo the number of lanes.
type lane struct {
	wave, step int
	values     []operand
	buffers    []*device.Buffer // the scratch memory that holds the wave's values
	blocks     []*blocks.Block  // used in place of buffers with RDMA; allocated from pool
	pool       *blocks.Pool

	exports   exports // the scratch memory and staging buffers that peers may read in this wave
	reads     []stepRead
	seen      uint64 // the value of inbox.described at the last readAhead
	lookAgain int    // the step at which readAhead must run again, because further Recv steps come into its window

	receivesFrom slots.Set // the ranks that push data to this one in the current wave (push.go)

	gpu gpuLane
}

// operand holds the bytes of a plan.Value in one wave.
type operand struct {
	b      []byte
	rest   int    // the number of the value's bytes that later waves cover
	whole  []byte // the slice of the caller's memory that contains the bytes, or nil if they are in scratch memory
	stored bool   // the bytes were received straight into their place in the output
}

// begin prepares the run for an operation. It fails only if the backend does.
func (r *run) begin(c *common, o *Op) error {
	r.prepare(c, o)
	if err := r.backend.begin(r); err != nil {
		return err
	}
	r.zeroAbsent()
	return nil
}

// prepare finds the schedule, the blocks and the waves of an operation. It touches no buffer.
func (r *run) prepare(c *common, o *Op) {
	r.c, r.o, r.backend, r.blocks = c, o, o.schedule.backend, r.blocks[:0]
	r.push.on = false
	if o.rootless() {
		r.start(o.planner.Schedule(o.plan, ops.Barrier, c.cfg.Rank, 0), uint8(o.plan))
		return
	}
	r.start(o.planner.Schedule(o.plan, ops.Op(o.Kind), c.cfg.Rank, o.Root), uint8(o.plan))
	r.splitBlocks()
	r.piece = r.s.Piece(o.widen)
	if !c.inline(o, math.MaxInt) {
		r.piece = r.s.ReadPiece(o.widen)
	} else {
		r.push.on = !c.retains(o)
		if r.push.on && c.cfg.PushBytes > 0 {
			r.piece = min(r.piece, max(c.cfg.PushBytes&^(plan.Align-1), minPushBytes))
		}
	}
	for _, b := range r.blocks {
		r.waves = max(r.waves, (max(b.len, b.inLen)+r.piece-1)/r.piece)
	}
}

// worksInPlace reports whether the schedule can run without a copy of an input that overlaps the output. It does not apply to parted
// operations, which bindOwnPart handles.
func (r *run) worksInPlace() bool {
	switch o := r.o; o.Kind {
	case AllGather:
		return o.gathersInPlace(r.c.cfg.Rank)
	case AllReduce:
		// The result for a block arrives only after this rank's input for that block has been received, so it may overwrite that input.
		// This does not hold with a single block, where every rank sums the whole message itself.
		return !o.Keep && r.s.Blocks > 1 && o.in.same(0, &o.out, 0, o.Call.in)
	}
	return r.o.Kind != AllToAll
}

// disseminate starts the completion hop as a dissemination barrier.
func (r *run) disseminate() {
	r.start(r.o.planner.Schedule(plan.Bruck, ops.Barrier, r.c.cfg.Rank, 0), 0)
}

func (r *run) start(s *plan.Schedule, phase uint8) {
	r.s, r.phase, r.first, r.waves = s, phase, 0, 1
	for i := range r.lanes {
		r.lanes[i].wave, r.lanes[i].pool = i, r.c.scratch
	}
}

// splitBlocks locates the schedule's blocks in the caller's buffers.
func (r *run) splitBlocks() {
	o, me := r.o, r.c.cfg.Rank
	switch o.Kind {
	case Barrier:
		return
	case AllReduce, Reduce, Broadcast:
		n, in := int(o.h.bytes), &o.in
		if o.Kind == Reduce && me == o.Root {
			in = &o.own
		}
		share := ((n+r.s.Blocks-1)/r.s.Blocks + plan.Align - 1) &^ (plan.Align - 1)
		for k := range r.s.Blocks {
			lo, hi := min(n, k*share), min(n, (k+1)*share)
			r.blocks = append(r.blocks, block{in, lo, hi - lo, lo, hi - lo})
		}
		return
	}
	at := 0
	for rank, p := range o.Ver.peers {
		b := block{in: &o.in}
		if o.Kind == ReduceScatter || o.Kind == Scatter {
			b.inAt, b.inLen, b.len = o.offs[rank], o.InParts[rank], o.InParts[rank]
			if rank == me {
				b.in, b.inAt = &o.own, o.ownAt
			}
		} else {
			b.at, b.len, b.inLen = at, o.OutParts[rank], o.OutParts[rank]
			at += b.len
			if o.Kind == AllToAll {
				b.inAt, b.inLen = o.offs[rank], o.InParts[rank]
			}
		}
		if p != nil {
			r.blocks = append(r.blocks, b)
		}
	}
}

// zeroAbsent zeroes the output parts of inactive ranks.
func (r *run) zeroAbsent() {
	o, at := r.o, 0
	if o.Ver.N == r.c.size || o.Kind != AllGather && o.Kind != AllToAll && o.Kind != Gather || !o.takes(r.c.cfg.Rank) {
		return
	}
	for rank, p := range o.Ver.peers {
		if p == nil {
			o.out.zero(at, o.OutParts[rank])
		}
		at += o.OutParts[rank]
	}
}

// abandon stops the schedule at any point. Afterwards no read and no link touches the caller's memory.
func (r *run) abandon() {
	for i := range r.lanes[:min(r.waves, r.s.Lanes)] {
		r.lanes[i].clear()
	}
	r.first, r.unconfirmed = r.waves, r.unconfirmed[:0]
	r.push.end(r.o.Ver)
}

// end abandons the schedule, and drops the run's references to the operation.
func (r *run) end() {
	r.abandon()
	r.backend.end(r)
	r.c.outbox.outgoing.Payload = nil
	r.forget()
}

// forget drops the references that prepare has set.
func (r *run) forget() {
	clear(r.blocks)
	r.o, r.s = nil, nil
}

func (l *lane) clear() {
	for _, x := range l.reads {
		x.free()
	}
	clear(l.reads)
	l.exports.revoke()
	l.reads, l.seen, l.lookAgain = l.reads[:0], 0, 0
	for _, b := range l.buffers {
		b.Free()
	}
	clear(l.buffers)
	for _, b := range l.blocks {
		l.pool.Put(b)
	}
	clear(l.blocks)
	l.blocks = l.blocks[:0]
	clear(l.values)
	l.buffers, l.values, l.step = l.buffers[:0], l.values[:0], 0
	l.gpu = gpuLane{scratch: l.gpu.scratch}
}

func (r *run) over() bool { return r.first >= r.waves }

// advance runs the steps of all waves in progress, as far as they can go without waiting.
func (r *run) advance() (moved bool, err error) {
	defer r.c.outbox.cork.Flush()
	for wave, end := r.first, min(r.first+r.s.Lanes, r.waves); wave < end; wave++ {
		l := &r.lanes[wave%r.s.Lanes]
		if l.wave == wave {
			before := l.step
			if err := r.steps(l); err != nil {
				return moved, err
			}
			moved = moved || l.step != before || l.wave != wave
		}
		if l.wave > wave && wave == r.first {
			r.first++
		}
	}
	return moved, nil
}

func (r *run) steps(l *lane) (err error) {
	if len(l.values) == 0 {
		l.values = slices.Grow(l.values, len(r.s.Values))[:len(r.s.Values)]
		if r.push.on && r.phase != 0 {
			r.postReceives(l)
		}
	}
	if !r.backend.startWave(r, l) {
		return nil
	}
	for ; l.step < len(r.s.Steps); l.step++ {
		var awaited *peer
		switch s := &r.s.Steps[l.step]; s.Do {
		case plan.Load:
			r.backend.load(r, l, s.Values[0])
		case plan.Store:
			err = r.store(l, s)
		case plan.Send:
			if !r.backend.maySend(r, l, s) {
				return nil
			}
			awaited = r.send(l, s)
		case plan.Recv:
			awaited, err = r.recv(l, s)
		case plan.Share:
			awaited = r.share(l, s)
		case plan.Sum, plan.SumStore:
			r.sum(l, s)
		}
		if awaited != nil {
			r.await(l, awaited)
		}
		if awaited != nil || err != nil {
			return err
		}
	}
	if !r.backend.settled(r, l) {
		return nil
	}
	if p := r.awaitConfirmations(l); p != nil {
		r.await(l, p)
		return nil
	}
	if r.s.Place > 0 {
		r.reach(l, plan.Stages)
	}
	r.c.awaits[l.wave%r.s.Lanes].Store(0)
	l.exports.releaseHeld(false)
	l.clear()
	l.wave += r.s.Lanes
	return nil
}

// await records the peer that a wave waits for, so that Missing can report it.
func (r *run) await(l *lane, p *peer) {
	r.c.awaits[l.wave%r.s.Lanes].Store(stampOf(r.o.Ver.Epoch, r.o.Seq)<<stampShift | uint64(p.Slot))
}

// span returns the range that a wave covers in a block of the given length: its offset, its size, and the total size in all later waves.
// Both sizes are for values in form f, which must not be plan.Cell.
func (r *run) span(l *lane, f plan.Form, length int) (at, n, rest int) {
	if f == plan.Rest && length <= plan.CellBytes {
		return 0, 0, 0
	}
	at = min(length, l.wave*r.piece)
	n = min(r.piece, length-at)
	rest = length - at - n
	if f == plan.Partial {
		return at, n * r.o.widen, rest * r.o.widen
	}
	return at, n, rest
}

func (r *run) load(l *lane, v int32) {
	x := r.s.Values[v]
	b := &r.blocks[x.Block]
	if x.Form == plan.Cell {
		if l.wave == 0 {
			l.values[v].b = packCell(r.backend.scratch(l, maxCellBytes), b.in, b.inAt, b.inLen)
		}
		return
	}
	at, n, rest := r.span(l, x.Form, b.inLen)
	if o := r.o; o.undo.bytes != nil && n > 0 && (o.Kind == AllReduce || b.in == &o.own) {
		// If every rank sums the whole message, the result may overwrite the input before a peer has it. So send from the copy.
		fromCopy := r.s.Blocks == 1
		if saved := o.undo.save(&o.out, b.at+at, n, fromCopy); fromCopy {
			l.values[v] = operand{b: saved, rest: rest, whole: o.undo.bytes}
			return
		}
	}
	part, whole := b.in.locate(b.inAt+at, n)
	l.values[v] = (operand{b: part, rest: rest, whole: whole})
	if len(part) < n { // the value spans several of the caller's slices
		l.values[v] = operand{b: r.backend.scratch(l, n), rest: rest}
		b.in.read(l.values[v].b, b.inAt+at)
	}
}

func (r *run) store(l *lane, s *plan.Step) error {
	out := &r.o.out
	for _, v := range s.Values {
		x, val := r.s.Values[v], &l.values[v]
		b := &r.blocks[x.Block]
		if len(val.b) == 0 || val.stored {
			continue
		}
		if x.Form == plan.Cell {
			n, part, _ := parseCell(val.b)
			if n != uint64(b.len) {
				return r.c.wrongLength(r.o, r.s.Ranks[x.Block], int(n), b.len)
			}
			r.c.copier.copyToUser(out, b.at, part)
			continue
		}
		at := b.at + l.wave*r.piece
		switch dst, whole := out.locate(at, len(val.b)); {
		case x.Input: // the value is this rank's own input, which an in-place operation need not write
			r.c.copier.copyWithinUser(out, at, b.in, b.inAt+l.wave*r.piece, len(val.b))
		// a later step reads the value, so keep it in the cache and let that step use the output directly
		case x.Read && len(dst) == len(val.b) && out.gpu == nil:
			vec.Copy(dst, val.b)
			val.b, val.whole = dst, whole
		default:
			r.c.copier.copyToUser(out, at, val.b)
		}
	}
	faultpoint.Hit(faultpoint.PullMid)
	return nil
}

func (r *run) sum(l *lane, s *plan.Step) {
	o, x, terms := r.o, r.s.Values[s.Values[0]], s.Values[1:]
	b, val := &r.blocks[x.Block], &l.values[s.Values[0]]
	at, n, rest := r.span(l, x.Form, b.len)
	if n == 0 || len(terms) == 1 && o.widen == 1 && s.Do == plan.Sum {
		*val = l.values[terms[0]]
		val.stored = false
		return
	}
	if s.Do == plan.SumStore {
		*val = operand{rest: rest}
		val.b, val.whole = o.out.locate(b.at+at, n)
	}
	if len(val.b) < n {
		*val = operand{b: r.backend.scratch(l, n), rest: rest}
	}
	srcs := r.srcs[:0]
	for _, v := range terms {
		leaf := int(r.s.Values[v].Leaf)
		for len(srcs) <= leaf {
			srcs = append(srcs, nil)
		}
		srcs[leaf] = l.values[v].b
	}
	r.backend.reduce(o, val.b, srcs, r.s.Values[terms[0]].Form, x.Form)
	clear(srcs)
	r.srcs = srcs
	if s.Do == plan.SumStore && val.whole == nil {
		r.c.copier.copyToUser(&o.out, b.at+at, val.b)
	}
	faultpoint.Hit(faultpoint.PullMid)
}
