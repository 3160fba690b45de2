package ep

import (
	"context"

	"github.com/serry-project/serry/internal/compute/gpu/executor"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// keep does the GPU work of StartCombine, with a single kernel and a single wait. A lack of memory fails the step on all ranks.
func (g *gpuRows) keep(ctx context.Context, y []byte, weights []float32, experts []int64) (routed bool, err error) {
	s := g.step
	if err := g.follow(ctx); err != nil {
		return false, err
	}
	copies, lack := g.combineCopies(weights, experts)
	if lack == nil {
		lack = g.packResults(y, copies)
	}
	if lack == nil {
		lack = g.reserveSums() // before the wait, since that memory may be the program's
	}
	if err := g.finish(); err != nil {
		return false, err
	}
	if lack != nil {
		s.setLocalErr(lack, ReasonMemory, 0, 0)
		return true, nil
	}
	if ids := copies[1].Dst; len(ids) > 0 {
		experts = As[int64](ids)
	}
	return s.out.routedBy(experts), nil
}

// combineCopies returns the copies of a combine's arguments that are on the GPU: that of the weights to sumWeights, and that of the ids to
// the host.
func (g *gpuRows) combineCopies(weights []float32, experts []int64) (copies kernels.Copies, err error) {
	s := g.step
	g.sumWeights.put()
	if s.where.weightsOnGPU {
		err = g.sumWeights.getOnGPU(g.exec.Pool, 4*len(weights), false)
		copies[0] = kernels.Block{Dst: g.sumWeights.data, Src: bytesOf(weights)}
	}
	if err == nil && s.where.expertsOnGPU {
		copies[1].Src = bytesOf(experts)
		copies[1].Dst, err = s.b.mem.gpus().pinnedBuffer(g.exec.Device, 8*len(experts))
	}
	return copies, err
}

// reserveSums allocates memory for copies of the other ranks' results, and for this rank's own host sums.
func (g *gpuRows) reserveSums() error {
	s := g.step
	rows := 0
	for r := s.active.Next(0); r >= 0; r = s.active.Next(r + 1) {
		if r != s.b.rank {
			rows += s.out.expected(r)
		}
	}
	if err := s.sums.byHost.getOnGPU(g.exec.Pool, s.sums.hostSumBytes(), false); err != nil {
		return err
	}
	return g.roomForCopies(&s.sums.fetched, rows*s.form.rowBytes(), g.mayBorrowForCopies())
}

func (g *gpuRows) sizeResults(sizes []int) {
	g.queued = false
	if rows, ok := g.step.comb.relay.plan(); ok {
		g.step.setMemoryErr(g.reserveHostSums(rows))
	}
	for r := range sizes {
		sizes[r] = gpuCombinePart
	}
}

func (g *gpuRows) putResults(r int, h header, part []byte) header {
	s := g.step
	x, mem := &s.comb.relay, s.b.mem.combine
	offer := func(source int, location []byte) { g.offer(mem, location, g.pack(source)) }
	rest := x.putTrailer(r, part, offer)[headerBytes:]
	if !x.summed(r) {
		offer(r, rest)
	} else if sums, ok := x.sumsFor(r, &h, rest, g.add); ok {
		g.offer(mem, rest, sums.of(x.sums.data, s.form.rowBytes()))
	}
	return h
}

func (g *gpuRows) fetchResults(parts [][]byte) {
	for r, part := range parts {
		if !g.step.comb.readEarly(r, part, g.pullResults) {
			return
		}
	}
	g.step.resetTake()
	g.queueReads()
}

// takeResults only lists the terms, which are in this rank's own memory. If the sum is queued, fetchResults has done that.
func (g *gpuRows) takeResults(parts [][]byte) {
	if !g.queued && g.step.comb.read(parts, g.pullResults) {
		g.listTerms()
	}
}

func (g *gpuRows) listTerms() bool {
	s := g.step
	s.comb.markLost()
	if err := g.fetchWeights(); err != nil {
		s.setTakeErr(err, ReasonMemory, 0, 0)
		return false
	}
	return s.comb.listTerms()
}

// fetchWeights copies the weights of the sum from the GPU to the host. The host needs them only if experts are missing.
func (g *gpuRows) fetchWeights() error {
	if g.sumWeights.data == nil || g.step.out.plan.Missing == 0 {
		return nil
	}
	weights, err := g.step.b.mem.gpus().pinnedBuffer(g.exec.Device, len(g.sumWeights.data))
	if err != nil {
		return err
	}
	g.exec.Copy(weights, g.sumWeights.data)
	if err := g.finish(); err != nil {
		return err
	}
	copy(g.step.out.weights, As[float32](weights))
	g.sumWeights.put()
	return nil
}

// packResults queues the packing of a combine. Each source rank's pack holds the results for its rows, in the order in which it sent them.
func (g *gpuRows) packResults(y []byte, copies kernels.Copies) error {
	s := g.step
	in, size := &s.in, s.form.rowBytes()
	if err := g.packs.getOnGPU(g.exec.Pool, in.count*size, false); err != nil {
		return err
	}
	if err := g.exec.Reserve(max(in.count, g.mostTerms())); err != nil { // reserve enough for the sum too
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
	g.exec.MoveRows(g.columns, &g.moves, copies, kernels.Numbers{})
	return nil
}

// pullResults is the resultFinder for GPU memory. During fetchResults it also asks for the read.
func (g *gpuRows) pullResults(rank int, _ header, part []byte) error {
	s := g.step
	m, reference, n := &s.sums, part[headerBytes:], s.out.expected(rank)*s.form.rowBytes()
	if err := checkReference(reference, n); err != nil {
		return err
	}
	if rank == s.b.rank {
		m.byRank[rank] = g.pack(rank)
		return nil
	}
	m.byRank[rank] = m.fetched.data[m.filled:][:n:n]
	m.filled += n
	if m.fetching {
		s.b.mem.combine.Pull(rank, reference, m.byRank[rank])
	}
	return nil
}

// queueReads ends a fetchResults that has found all parts valid. If the results of all peers are mapped, it queues the sum over them.
// Otherwise it queues their copies, and Result sums those.
//
// The step may yet fail, and must then leave its Output unchanged. The early sum therefore goes to the pool, unless the caller has given
// other memory for it.
func (g *gpuRows) queueReads() {
	s := g.step
	mem := s.b.mem.combine
	if s.out.returning != nil || !s.b.readsPeersInPlace(s.comb.survivors) || !g.reserveEarlySum() || !mem.ViewPulls(g.puller, s.sums.byRank) {
		mem.QueuePulls(g.puller)
		return
	}
	g.queued = true
	if g.listTerms() {
		g.queueSum(g.puller, g.earlySum())
	}
}

// reserveEarlySum reports whether there is memory for a sum within the exchange. The sum of copies needs none, so a lack is no error.
func (g *gpuRows) reserveEarlySum() bool {
	s := g.step
	if len(s.sums.fetched.data) == 0 || g.puller.Reserve(g.mostTerms()) != nil {
		return false
	}
	return g.earlySum() != nil || s.sums.staged.getOnGPU(g.exec.Pool, s.form.rows(s.out.tokens)*s.form.rowBytes(), false) == nil
}

// mostTerms bounds the number of terms in the step's sums.
func (g *gpuRows) mostTerms() int {
	return len(g.step.out.experts) + len(g.step.form.bias)*g.step.out.tokens
}

// earlySum returns the destination of a sum within the exchange.
func (g *gpuRows) earlySum() []byte {
	s := g.step
	if len(s.form.sums) > 0 {
		return s.form.sums
	}
	return s.sums.staged.data
}

// sum writes the sums of a successful step to y, after the work that is already queued on the caller's stream.
func (g *gpuRows) sum(ctx context.Context, y []byte) error {
	if g.queued && len(y) > 0 && &y[0] == &g.earlySum()[0] {
		return nil
	}
	if err := g.sumHosts(); err != nil {
		return err
	}
	if err := g.follow(ctx); err != nil {
		return err
	}
	sums := &g.step.sums
	if g.queued {
		g.exec.Copy(y, g.earlySum())
		return g.conclude(ctx, &sums.staged)
	}
	g.queueSum(g.exec, y)
	return g.conclude(ctx, &g.packs, &g.sumWeights, &sums.fetched, &sums.byHost)
}

func (g *gpuRows) queueSum(x *executor.Executor, dst []byte) {
	s := g.step
	x.WeightedSum(dst, s.sums.list.terms, s.sums.list.ends, s.form.dtype, g.weightsOnGPU())
}

// weightsOnGPU gives each term of the sums the index of its weight, so that the kernel can read weights that have stayed on the GPU.
func (g *gpuRows) weightsOnGPU() kernels.Weights {
	s := g.step
	o := &s.out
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
