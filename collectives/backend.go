package collectives

import (
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/compute/blocks"
	"github.com/serry-project/serry/internal/compute/vec"
)

// backend performs those steps of a schedule that differ between host memory and GPU memory.
type backend interface {
	// begin is called after run.prepare. end is called when the schedule has finished or was abandoned.
	begin(r *run) error
	end(r *run)
	// failure returns an error that has invalidated the results, or nil.
	failure(r *run) error

	// startWave reports whether a wave may take its first step. maySend reports whether it may take a Send step, and settled whether it may
	// end.
	startWave(r *run, l *lane) bool
	maySend(r *run, l *lane, s *plan.Step) bool
	settled(r *run, l *lane) bool

	// scratch returns memory that lasts until the wave is over.
	scratch(l *lane, n int) []byte
	load(r *run, l *lane, v int32)
	reduce(o *Op, dst []byte, srcs [][]byte, from, to plan.Form)
	// export makes a value readable for the receiver of frame f, and adds its extent to f.
	export(r *run, l *lane, val *operand, f *device.Frame) error
}

// hostBackend is the backend for host memory. Its steps are synchronous.
type hostBackend struct{}

func (hostBackend) begin(r *run) error {
	switch o := r.o; {
	case r.worksInPlace():
	case o.Kind == AllReduce && o.Call.in > r.c.cfg.Shape.small() && !r.c.retains(o) && o.in.same(0, &o.out, 0, o.Call.in):
		// A retained result does not use the undo log: a survivor may forward it, and it would then overwrite the whole input at once.
		r.c.copier.beginUndo(o)
	default:
		r.c.copier.stage(o)
	}
	return nil
}

func (hostBackend) end(*run)                             {}
func (hostBackend) failure(*run) error                   { return nil }
func (hostBackend) startWave(*run, *lane) bool           { return true }
func (hostBackend) maySend(*run, *lane, *plan.Step) bool { return true }
func (hostBackend) settled(*run, *lane) bool             { return true }
func (hostBackend) load(r *run, l *lane, v int32)        { r.load(l, v) }

func (hostBackend) scratch(l *lane, n int) []byte {
	if l.pool != nil && n > pageBytes {
		if b, err := l.pool.Alloc(blocks.Scratch, n); err == nil {
			l.blocks = append(l.blocks, b)
			return b.Data[:n:n]
		}
	}
	b := device.NewBuffer(n)
	l.buffers = append(l.buffers, b)
	return b.Bytes
}

func (hostBackend) reduce(o *Op, dst []byte, srcs [][]byte, from, to plan.Form) {
	switch {
	case from == plan.Plain && to == plan.Plain:
		vec.Reduce(dst, srcs, o.DType, o.Reduce, o.Ver.N)
	case from == plan.Plain:
		vec.Partial(dst, srcs, o.DType, o.Reduce)
	case to == plan.Partial:
		vec.Merge(dst, srcs, o.DType, o.Reduce)
	default:
		vec.Finish(dst, srcs, o.DType, o.Reduce, o.Ver.N)
	}
}

func (hostBackend) export(r *run, l *lane, val *operand, f *device.Frame) (err error) {
	if val.whole != nil {
		f.Payload, err = r.o.remote.exports.lend(r.c, r.o, f.Payload, val.b, maxShares)
		return err
	}
	f.Flags |= flagRelease
	f.Payload, err = l.exports.lend(r.c, r.o, f.Payload, val.b, maxShares)
	return err
}
