package bench

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/vec"
	"github.com/serry-project/serry/pg"
)

// The variants of the program "rows". The experts do nothing while a step is timed, as in peers/mpi_ep.c.
const (
	rowsF32  = "f32"  // Dispatch and Combine with f32; the received rows are combined in place
	rowsBF16 = "bf16" // the same with bf16
	rowsStep = "step" // ep.Step with f32; the experts' outputs have a separate buffer
	rowsBare = "bare" // only the copies and sums of rowsF32; see bareStep
)

// testRows returns a tensor of n small integers.
func testRows(n int, dt dtype.DType) ep.Tensor {
	t := ep.Tensor{DType: dt, Data: make([]byte, n*dt.Size())}
	f32, bf16 := ep.As[float32](t.Data), ep.As[uint16](t.Data)
	for i := range n {
		if dt == dtype.BF16 {
			bf16[i] = dtype.ToBF16(float32(i % 251))
		} else {
			f32[i] = float32(i % 251)
		}
	}
	return t
}

func (r *rank) openRows(w *pg.World, cfg ep.Config) (_ *ep.Buffer, err error) {
	if cfg.Placement, err = route.Contiguous(cfg.Experts, r.Size, 1); err != nil {
		return nil, err
	}
	return ep.New(r.ctx, w.Group, cfg)
}

// rows is the program that each of serry's ranks runs in the comparisons with MPI and Python.
func (r *rank) rows() error {
	w, err := r.join()
	if err != nil {
		return err
	}
	ctx, s, dt := r.ctx, r.Shape, ep.F32
	if r.Variant == rowsBF16 {
		dt = ep.BF16
	}
	buf, err := r.openRows(w, ep.Config{Experts: s.Experts, TopK: s.TopK, Hidden: s.Hidden, DType: dt, Policy: ep.Rerun})
	if err != nil {
		return err
	}
	in, random := ep.Batch{X: testRows(s.Tokens*s.Hidden, dt)}, rand.New(rand.NewPCG(1, uint64(r.Rank)))
	for range s.Tokens * s.TopK {
		in.Experts, in.Weights = append(in.Experts, int32(random.IntN(s.Experts))), append(in.Weights, 1/float32(s.TopK))
	}
	out := &ep.Output{YTensor: ep.Tensor{DType: dt, Data: make([]byte, len(in.X.Data))}}
	step := func(warmup bool) error { return r.rowsStep(buf, in, out, warmup) }
	if r.Variant == rowsBare {
		step = bareStep(s, in.X.Data, out.YTensor.Data, random)
	}
	took := newTimes()
	for i := -3; i < r.N; i++ {
		if _, err := w.Barrier(ctx); err != nil {
			return err
		}
		begin := host.Nanotime()
		if err := step(i < 0); err != nil {
			return err
		}
		if i >= 0 {
			took.add(host.Nanotime() - begin)
		}
		if checked := i == -1 || i == r.N-1 && r.Variant != rowsStep; checked {
			if !bytes.Equal(out.YTensor.Data, in.X.Data) {
				r.say("violation step %d: identity experts did not return their input", i)
			}
			clear(out.YTensor.Data)
		}
	}
	if _, err := w.Barrier(ctx); err != nil {
		return err
	}
	memory := []int64{pss()}
	if _, err := w.AllReduce(ctx, pg.I64(memory), pg.I64(memory), dtype.Sum); err != nil {
		return err
	}
	r.say("note %d", memory[0])
	if err := r.sendHistogram(rowStep, took); err != nil {
		return err
	}
	r.say("done")
	return w.Leave(ctx)
}

func (r *rank) rowsStep(buf *ep.Buffer, in ep.Batch, out *ep.Output, warmup bool) error {
	if r.Variant == rowsStep {
		_, err := ep.StepBatch(r.ctx, buf, in, func(h ep.Handle, y ep.Tensor) error {
			if warmup {
				copy(y.Data, h.XTensor().Data)
			}
			return nil
		}, out)
		return err
	}
	h, err := buf.DispatchBatch(r.ctx, in)
	if err != nil {
		return err
	}
	defer h.Release()
	_, err = buf.CombineTensor(r.ctx, h, h.XTensor(), nil, out)
	return err
}

// bareStep returns a step without routing or communication, which shows the limit that the memory sets.
// It stages the tokens, copies each to the rows of its experts, and sums those rows, all within this process.
func bareStep(s shape, x, y []byte, random *rand.Rand) func(bool) error {
	size := len(x) / s.Tokens
	staged, received := make([]byte, len(x)), make([]byte, s.TopK*len(x))
	var terms []vec.Term
	for _, row := range random.Perm(s.Tokens * s.TopK) {
		terms = append(terms, vec.Term{Row: received[row*size:][:size], Weight: 1 / float32(s.TopK)})
	}
	return func(bool) error {
		vec.Move(staged, x, len(x))
		for i, term := range terms {
			vec.Move(term.Row, staged[i/s.TopK*size:][:size], len(received))
		}
		for t := range s.Tokens {
			vec.WeightedSum(y[t*size:][:size], terms[t*s.TopK:][:s.TopK], dtype.F32, vec.ShouldStream(len(y)))
		}
		return nil
	}
}

// pss returns this process's proportional set size in bytes, or 0 if it is not available.
func pss() (n int64) {
	text, _ := os.ReadFile("/proc/self/smaps_rollup")
	if _, rest, ok := bytes.Cut(text, []byte("\nPss:")); ok {
		_, _ = fmt.Sscan(string(rest), &n)
	}
	return n << 10
}
