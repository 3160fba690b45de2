package ep

import (
	"context"

	"github.com/serry-project/serry/internal/compute/gpu/executor"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// packOnStream does the GPU work of StartCombine, with a single wait. It reports whether experts is nil or equals the dispatched ids. If it
// returns an error or false, the caller may call StartCombine again. A lack of memory fails the step on all ranks.
func (s *stepState) packOnStream(ctx context.Context, y []byte, weights []float32, experts []int64, onGPU routingLocations) (routed bool, err error) {
	g := &s.gpu
	if err := s.follow(ctx); err != nil {
		return false, err
	}
	lack := s.packResults(y)
	g.sumWeights.put()
	if lack == nil && onGPU.weights {
		lack = g.sumWeights.getOnGPU(g.exec.Pool, 4*len(weights), false)
		if lack == nil {
			g.exec.Copy(g.sumWeights.data, bytesOf(weights))
		}
	}
	if lack == nil && onGPU.experts {
		var host []byte
		host, lack = s.b.gpus().pinnedBuffer(g.exec.Device, 8*len(experts))
		if lack == nil {
			g.exec.Copy(host, bytesOf(experts))
			experts = As[int64](host)
		}
	}
	if lack == nil {
		lack = s.sums.reserve(s.active) // before the wait, since that memory may be the program's
	}
	if err := s.finishOnGPU(); err != nil {
		return false, err
	}
	if lack != nil {
		s.setLocalErr(lack, ReasonMemory, 0, 0)
		return true, nil
	}
	return s.out.routedBy(experts), nil
}

// fetchWeights copies the weights of the sum from the GPU to the host. The host needs them only if experts are missing.
func (s *stepState) fetchWeights() error {
	g := &s.gpu
	if g.sumWeights.data == nil || s.out.plan.Missing == 0 {
		return nil
	}
	_, weights, err := s.download(nil, g.sumWeights.data)
	if err != nil {
		return err
	}
	copy(s.out.weights, As[float32](weights))
	g.sumWeights.put()
	return nil
}

// packResults queues the packing of a combine. Each source rank's pack holds the results for its rows, in the order in which it sent them.
func (s *stepState) packResults(y []byte) error {
	g, in, size := &s.gpu, &s.in, s.form.rowBytes()
	if err := g.packs.getOnGPU(g.exec.Pool, in.count*size, false); err != nil {
		return err
	}
	if err := g.exec.Reserve(max(in.count, s.mostTerms())); err != nil { // reserve enough for the sum too
		return err
	}
	var err error
	if g.puller, err = s.b.mem.combine.Executor(g.exec.Device); err != nil {
		return err
	}
	g.moves.Reset()
	rows := 0
	g.starts[0] = 0
	for r := range in.sources {
		src := &in.sources[r]
		for _, m := range in.moves[src.moves.from:src.moves.to] {
			for i := range m.Count {
				g.moves.Add(uint64(m.To+i), uint64(rows))
				rows++
			}
		}
		g.starts[r+1] = rows * size
	}
	g.columns = append(g.columns[:0], kernels.Column{Src: side(y, size), Dst: side(g.packs.data, size), Bytes: uint64(size)})
	g.exec.MoveRows(g.columns, &g.moves)
	return nil
}

// pullResults returns the memory for the n bytes of results from a rank. During fetchResults it also asks for their read.
func (m *sums) pullResults(rank int, reference []byte, n int) ([]byte, error) {
	if err := checkReference(reference, n); err != nil {
		return nil, err
	}
	if rank == m.b.rank {
		return m.gpu.pack(rank), nil
	}
	rows := m.fetched.data[m.filled:][:n:n]
	m.filled += n
	if m.fetching {
		m.b.mem.combine.Pull(rank, reference, rows)
	}
	return rows, nil
}

// queueReads ends a fetchResults that has found all parts valid. If the results of all peers are mapped, it queues the sum over them.
// Otherwise it queues their copies, and Result sums those.
//
// The step may yet fail, and must then leave its Output unchanged. The early sum therefore goes to the pool, unless the caller has given
// other memory for it.
func (s *stepState) queueReads() {
	g, mem := &s.gpu, s.b.mem.combine
	if s.out.returning != nil || !s.b.readsPeersInPlace(s.comb.survivors) || !s.reserveEarlySum() || !mem.ViewPulls(g.puller, s.sums.byRank) {
		mem.QueuePulls(g.puller)
		return
	}
	g.queued = true
	if s.comb.sumResults() {
		s.queueSum(g.puller, s.earlySum())
	}
}

// reserveEarlySum reports whether there is memory for a sum within the exchange. The sum of copies needs none, so a lack is no error.
func (s *stepState) reserveEarlySum() bool {
	g := &s.gpu
	if len(s.sums.fetched.data) == 0 || g.puller.Reserve(s.mostTerms()) != nil {
		return false
	}
	return s.earlySum() != nil || s.sums.staged.getOnGPU(g.exec.Pool, s.form.rows(s.out.tokens)*s.form.rowBytes(), false) == nil
}

// mostTerms bounds the number of terms in the step's sums.
func (s *stepState) mostTerms() int { return len(s.out.experts) + len(s.form.bias)*s.out.tokens }

// earlySum returns the destination of a sum within the exchange.
func (s *stepState) earlySum() []byte {
	if len(s.form.sums) > 0 {
		return s.form.sums
	}
	return s.sums.staged.data
}

// sumOnGPU writes the sums of a successful step to y, after the work that is already queued on the caller's stream.
func (s *stepState) sumOnGPU(ctx context.Context, y []byte) error {
	g := &s.gpu
	if g.queued && len(y) > 0 && &y[0] == &s.earlySum()[0] {
		return nil
	}
	if err := s.sumHostsOnGPU(); err != nil {
		return err
	}
	if err := s.follow(ctx); err != nil {
		return err
	}
	if g.queued {
		g.exec.Copy(y, s.earlySum())
	} else {
		s.queueSum(g.exec, y)
	}
	return s.finishOnGPU()
}

func (s *stepState) queueSum(x *executor.Executor, dst []byte) {
	x.WeightedSum(dst, s.sums.list.terms, s.sums.list.ends, s.form.dtype, s.weightsOnGPU())
}

// weightsOnGPU gives each term of the sums the index of its weight, so that the kernel can read weights that have stayed on the GPU.
func (s *stepState) weightsOnGPU() kernels.Weights {
	g, o := &s.gpu, &s.out
	if g.sumWeights.data == nil || s.form.unsummed > 0 {
		return kernels.Weights{}
	}
	g.sumIndex = g.sumIndex[:0]
	for t := range o.tokens {
		for _, bias := range s.form.bias {
			if len(bias) > 0 {
				g.sumIndex = append(g.sumIndex, kernels.Unweighted)
			}
		}
		for i := t * o.plan.TopK; i < (t+1)*o.plan.TopK; i++ {
			if o.plan.Owner[i] >= 0 && !o.skipped(i) {
				g.sumIndex = append(g.sumIndex, uint32(i))
			}
		}
	}
	return kernels.Weights{Table: g.sumWeights.data, Index: g.sumIndex}
}
