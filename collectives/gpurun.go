package collectives

import (
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// On a GPU, the steps of a schedule only queue their reads, copies and sums. The host waits for that work at three points of a wave: before
// the first step, before it tells a peer where a value is, and at the end. Peers can read only the GPU memory pool, so a value in the
// caller's memory is copied there before it is sent.

// gpuBackend is the backend of the head operation, if its values are GPU memory.
type gpuBackend struct {
	gpus  *gpus
	block []byte // the scratch memory of all lanes
}

// gpuLane is the state of a wave on a GPU.
type gpuLane struct {
	scratch []byte // this lane's share of gpuBackend.block
	used    int
	loaded  bool
	running bool
	waiting bool // the wave is waiting for the executor to reach ticket
	ticket  executor.Ticket
}

const scratchAlign = 256

func alignScratch(n int) int { return (n + scratchAlign - 1) &^ (scratchAlign - 1) }

func (*gpuBackend) scratch(l *lane, n int) []byte {
	b := l.gpu.scratch[l.gpu.used:][:n:n]
	l.gpu.used += alignScratch(n)
	return b
}

func (r *run) lanesInUse() int { return min(r.waves, r.s.Lanes) }

// laneBytes returns the most scratch memory that one wave needs.
func (r *run) laneBytes() (n int) {
	o := r.o
	inPlace := o.in.many == nil && o.out.many == nil
	for i := range r.s.Steps {
		s := &r.s.Steps[i]
		made := s.Values
		switch s.Do {
		case plan.Load, plan.Recv:
		case plan.Sum, plan.SumStore:
			made = made[:1]
		default:
			continue
		}
		for _, v := range made {
			x := r.s.Values[v]
			if inPlace && !x.Sent && (s.Do == plan.Load || s.Do == plan.Recv && x.Stored) {
				continue
			}
			size := min(r.piece, max(r.blocks[x.Block].len, r.blocks[x.Block].inLen))
			if x.Form == plan.Partial {
				size *= o.widen
			}
			n += alignScratch(size)
		}
	}
	return n
}

// begin allocates the operation's scratch memory, and queues the copy of its input if one is needed.
func (g *gpuBackend) begin(r *run) (err error) {
	o, x := r.o, r.o.gpu.exec
	if n := r.stagedBytes(); n > 0 {
		o.gpu.staged, err = x.Alloc(n)
		if err != nil {
			return err
		}
		o.in.read(o.gpu.staged, 0)
		if o.Reduce == dtype.PremulSum && o.Kind.reduces() {
			x.Scale(o.gpu.staged, o.DType, o.Factor)
		}
		o.in.one, o.in.many = o.gpu.staged, nil
		o.own = o.in
	}
	size := r.laneBytes()
	g.block, err = x.Alloc(size * r.lanesInUse())
	if err != nil {
		return err
	}
	for i := range r.lanesInUse() {
		r.lanes[i].gpu.scratch = g.block[i*size:][:size:size]
	}
	return nil
}

// end waits until no queued GPU work can touch the caller's memory. The operation's reads must have been cancelled or finished.
func (g *gpuBackend) end(r *run) {
	if x := r.o.gpu.exec; x.Finish(executor.Limit(r.o.Deadline)) == nil {
		x.Free(g.block)
	}
	for i := range r.lanes {
		r.lanes[i].gpu = gpuLane{}
	}
	g.block = nil
}

// startWave queues all Load steps of a wave at once, so that its first sends need only one wait. It reports whether the loads have
// finished.
func (g *gpuBackend) startWave(r *run, l *lane) bool {
	if !l.gpu.loaded {
		l.gpu.loaded = true
		for i := range r.s.Steps {
			if s := &r.s.Steps[i]; s.Do == plan.Load {
				r.load(l, s.Values[0])
				if r.s.Values[s.Values[0]].Sent {
					g.expose(r, l, s.Values[0])
				}
			}
		}
	}
	l.gpu.running = l.gpu.running || g.settled(r, l)
	return l.gpu.running
}

// expose copies a value into the GPU memory pool, where peers can read it, unless it is there already.
func (g *gpuBackend) expose(r *run, l *lane, v int32) {
	val := &l.values[v]
	if val.whole == nil || offsetIn(r.o.gpu.staged, val.b) >= 0 {
		return
	}
	b := g.scratch(l, len(val.b))
	r.o.gpu.exec.Copy(b, val.b)
	val.b, val.whole = b, nil
}

// maySend reports whether the values of a Send step are ready for the peer to read.
func (g *gpuBackend) maySend(r *run, l *lane, s *plan.Step) bool {
	loaded := true
	for _, v := range s.Values {
		g.expose(r, l, v)
		loaded = loaded && r.s.Values[v].Input
	}
	return loaded || g.settled(r, l)
}

// settled reports whether the GPU has finished the work that was queued when the wave began to wait, and whether all reads so far were
// valid.
func (*gpuBackend) settled(r *run, l *lane) bool {
	g := &l.gpu
	if !g.waiting {
		g.ticket = r.o.gpu.exec.Ticket()
	}
	g.waiting = !r.o.gpu.exec.Reached(g.ticket, executor.Limit(r.o.Deadline))
	if g.waiting {
		r.c.awaits[l.wave%r.s.Lanes].Store(0)
		r.c.waker.retryWithin(pollEvery)
		return false
	}
	for i := len(l.reads) - 1; i >= 0; i-- {
		if x := l.reads[i]; x.step < l.step && !r.endRead(l, x.step) {
			r.await(l, x.from)
			return false
		}
	}
	return true
}

// load does nothing, because startWave has queued all loads.
func (*gpuBackend) load(*run, *lane, int32) {}

func (*gpuBackend) failure(r *run) error { return r.o.gpu.exec.Err() }

func (*gpuBackend) reduce(o *Op, dst []byte, srcs [][]byte, from, to plan.Form) {
	o.gpu.exec.Reduce(dst, srcs, kernels.Reduction{
		DType: o.DType, Op: o.Reduce, FromPartials: from == plan.Partial, ToPartial: to == plan.Partial, Contributors: o.Ver.N,
	})
}

func (g *gpuBackend) export(r *run, _ *lane, val *operand, f *device.Frame) (err error) {
	f.Flags |= flagRelease
	f.Payload, err = g.gpus.describe(r.c, r.o, f.Payload, val.b)
	return err
}
