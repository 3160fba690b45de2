package ep

import (
	"errors"
	"fmt"

	"github.com/serry-project/serry/internal/compute/gpu"
)

// errLocation reports an argument that is in the wrong kind of memory, or on the wrong GPU.
type errLocation struct{ text string }

func (e *errLocation) Error() string { return e.text }
func (e *errLocation) Unwrap() error { return ErrDevice }

// locations checks in which memory the arguments of a step's calls are.
type locations struct {
	b      *Buffer
	trust  bool        // Batch.Located
	device *gpu.Device // the GPU of the arguments that have been checked so far
	err    error       // the first one of the current call

	weightsOnGPU, expertsOnGPU bool // those of the last call that had any
}

// begin starts the checks of a call.
func (p *locations) begin() *locations {
	p.b.mem.locator.Reset()
	p.err = nil
	return p
}

func (p *locations) reject(format string, a ...any) {
	if p.err == nil {
		p.err = &errLocation{fmt.Sprintf("ep: "+format, a...)}
	}
}

// routing checks expert ids or weights, which may be on the host or on the Buffer's GPU. It reports whether they are on the GPU.
func (p *locations) routing(name string, b []byte, align int) (onGPU bool) {
	if p.trust {
		return len(b) > 0
	}
	d, err := p.b.mem.locator.Locate(b)
	switch {
	case errors.Is(err, gpu.ErrSticky):
		p.err = err
	case err != nil:
		p.reject("%s: %v", name, err)
	case d == nil:
	case !p.b.cfg.GPU:
		p.reject("%s is on %v, but the Buffer is for host memory: set Config.GPU", name, d)
	case d.Ordinal != p.b.cfg.Device:
		p.reject("%s is on %v, but the Buffer is for GPU %d", name, d, p.b.cfg.Device)
	case p.device != nil && d != p.device:
		p.reject("%s belongs to another CUDA context than the other tensors of the step", name)
	case gpu.Address(b)%uint64(max(align, 1)) != 0:
		p.reject("%s at %#x is not aligned to its elements of %d bytes", name, gpu.Address(b), align)
	default:
		p.device = d
		return true
	}
	return false
}

// rows checks an argument that holds rows. It must be on the GPU if Config.GPU is set, and otherwise on the host.
func (p *locations) rows(name string, b []byte, align int) {
	if !p.routing(name, b, align) && p.b.cfg.GPU && len(b) > 0 {
		p.reject("%s is in host memory or was freed, but the Buffer is for GPU %d", name, p.b.cfg.Device)
	}
}

// host checks memory that must be on the host.
func (p *locations) host(name string, b []byte) {
	if p.trust {
		return
	}
	if d, err := gpu.Locate(b); d != nil || err != nil {
		p.reject("%s must be host memory", name)
	}
}

// batch checks the arguments of a dispatch.
func (p *locations) batch(in *Batch) error {
	p.trust = in.Located && p.b.cfg.GPU
	p.begin()
	p.rows("x", in.X.Data, in.X.DType.Size())
	p.rows("scales", bytesOf(in.Scales), 1)
	for _, extra := range in.Extra {
		p.rows("an extra tensor", extra, 1)
	}
	p.rows("the destination", in.Into.X, 1)
	p.rows("the destination of the scales", bytesOf(in.Into.Scales), 4)
	p.rows("the destination of the counts", bytesOf(in.Into.Counts), 4)
	p.host("the renumbering of the experts", bytesOf(in.Renumber))
	p.host("the owners of the experts", bytesOf(in.Owners))
	p.weightsOnGPU, p.expertsOnGPU = p.routing("weights", bytesOf(in.Weights), 1), p.routing("experts", in.ids(), 1)
	return p.err
}

// results checks the arguments of a combine.
func (p *locations) results(y Tensor, weights []float32, experts []int64) error {
	p.begin().rows("y", y.Data, 1)
	p.weightsOnGPU, p.expertsOnGPU = p.routing("weights", bytesOf(weights), 1), p.routing("experts", bytesOf(experts), 1)
	return p.b.leaveIfSticky(p.err)
}

// output checks the slices of an Output. y is the slice that receives the sums.
func (p *locations) output(out *Output, y []byte, form *resultForm) error {
	p.begin()
	if gpu.Address(y) != gpu.Address(form.sums) { // PrepareCombine has checked those
		p.rows("the output", y, form.dtype.Size())
	}
	p.host("out.Missing", out.Missing)
	p.host("out.LostMass", bytesOf(out.LostMass))
	p.host("out.MissingExperts", bytesOf(out.MissingExperts))
	return p.b.leaveIfSticky(p.err)
}
