package ep

import (
	"cmp"
	"context"
	"fmt"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/ep/internal/ranges"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// On a GPU each half of a step takes two kernels and one read from each peer, whatever the transport:
//
//	dispatch  pack (with the FP8 cast) -> the peers read their packs -> unpack into the layout
//	combine   pack by source           -> the peers read their packs -> weighted sum
//
// The packing and the sum run on the caller's stream. A pack is a contiguous copy of the rows for one rank. If the peers' packs are mapped in this process, the reads and the unpack are queued together on the
// group's executor. The host therefore waits five times, and once more if the routing is on the GPU.
//
// A row of a dispatch pack has the token's tensors one after the other, except for its weights, which travel in the part. In memory, the
// packs come after a copy of all tokens. That copy is used to repeat the dispatch after a loss.

// gpuStep is the part of a stepState that is used only with Config.GPU.
type gpuStep struct {
	exec   *executor.Executor // nil: the step is in host memory, or has failed before it used the GPU
	stream uintptr            // the caller's CUDA stream

	input  table // the caller's tensors, until they are packed
	cast   kernels.Cast
	staged bool // a copy of all tokens has been made, at the start of packs

	packs    rowMemory
	starts   []int     // for each rank, the byte offset of its pack in packs; the last entry is the end
	pulled   rowMemory // this rank's copies of the packs that the other ranks dispatched to it
	unpacked bool      // the unpack kernel is already queued, behind the reads of those packs
	weights  []float32 // the weights of the received rows, in the layout PerRank

	sumWeights rowMemory          // a GPU copy of the weights that were passed to the combine; unused if they had to be copied to the host
	sumIndex   []uint32           // for each term of the sums, the index of its weight in sumWeights
	puller     *executor.Executor // the executor that reads the experts' results from the other ranks

	next    []int // scratch, by rank: where the next row of that rank's pack goes
	last    []int // scratch, by rank: 1 + the last token that was packed for it
	moves   kernels.Moves
	columns []kernels.Column
}

// packAlign is the alignment of each tensor in a packed row, which lets the kernels move 16 bytes at a time.
const packAlign = 16

// packed returns the size of a packed row.
func (f *format) packed() (n int) {
	for i, size := range f {
		if i != tensorWeights {
			n += roundUp(size, packAlign)
		}
	}
	return n
}

func (g *gpuStep) reset() {
	g.packs.put()
	g.pulled.put()
	g.sumWeights.put()
	g.exec, g.input, g.staged = nil, table{}, false
}

// hold keeps references to a batch's tensors until packTokens has copied them.
func (g *gpuStep) hold(in *Batch, c *Config) {
	g.input, g.cast = table{tensorX: in.X.Data, tensorScales: bytesOf(in.Scales)}, kernels.Cast{}
	copy(g.input[tensorExtra:], in.Extra)
	if c.FP8 && in.X.DType != F8E4M3 {
		g.cast = kernels.Cast{From: in.X.DType, Hidden: c.Hidden, PowerOfTwo: c.RoundScales}
	}
}

// describeColumns describes the tensors that a copy kernel must move. If the source or the destination table is nil, that side is in packed
// form, and the kernel finds its rows by their addresses.
func (g *gpuStep) describeColumns(f *format, src, dst *table) {
	g.columns = g.columns[:0]
	at := 0
	for i, size := range f {
		if size == 0 || i == tensorWeights {
			continue
		}
		side := func(t *table) kernels.Side {
			if t == nil {
				return kernels.Side{Address: uint64(at), Stride: 1}
			}
			return kernels.Side{Address: gpu.Address(t[i]), Stride: uint64(size)}
		}
		g.columns = append(g.columns, kernels.Column{Src: side(src), Dst: side(dst), Bytes: uint64(size)})
		at += roundUp(size, packAlign)
	}
}

func (g *gpuStep) pack(rank int) []byte { return g.packs.data[g.starts[rank]:g.starts[rank+1]] }

// packTokens builds each rank's pack for the current routing. The first call reads the caller's tensors and also saves a copy of them, and
// later calls read that copy. If the step has no valid routing, it only saves the copy.
func (s *stepState) packTokens() error {
	g, plan, tokens, size := &s.gpu, &s.out.plan, s.out.tokens, s.b.format.packed()
	routed := s.localErr == nil
	g.starts, g.next, g.last = grow(g.starts, s.b.size+1), grow(g.next, s.b.size), grow(g.last, s.b.size)
	g.starts[0] = tokens * size
	for r := range s.b.size {
		g.starts[r+1], g.next[r], g.last[r] = g.starts[r], g.starts[r], 0
		if routed {
			g.starts[r+1] += plan.TokenCount(r) * size
		}
	}
	if size == 0 || tokens == 0 {
		return s.finishOnGPU()
	}
	old := g.packs
	g.packs = rowMemory{}
	defer old.put()
	if err := g.packs.getOnGPU(g.exec.Pool, g.starts[s.b.size], false); err != nil {
		return err
	}
	if err := g.exec.Reserve(len(g.packs.data) / size); err != nil {
		return err
	}
	base, topK := gpu.Address(g.packs.data), s.b.cfg.TopK
	g.moves.Reset()
	for t := range tokens {
		from := uint64(t)
		if g.staged {
			from = gpu.Address(old.data) + uint64(t*size)
		}
		g.moves.Add(from, base+uint64(t*size))
		for k := 0; routed && k < topK; k++ {
			if r := plan.Owner[t*topK+k]; r >= 0 && g.last[r] != t+1 {
				g.moves.Add(from, base+uint64(g.next[r]))
				g.next[r], g.last[r] = g.next[r]+size, t+1
			}
		}
	}
	g.describeColumns(&s.b.format, when(!g.staged, &g.input), nil)
	if g.cast.From != 0 {
		g.columns[0].Src.Stride = uint64(g.cast.Hidden * g.cast.From.Size())
	}
	g.exec.MoveRows(g.columns, &g.moves, g.cast)
	g.input, g.cast, g.staged = table{}, kernels.Cast{}, true
	return s.finishOnGPU()
}

// offerPack writes a reference to a rank's pack into the part for that rank.
func (s *stepState) offerPack(mem *collectives.Blocks, rank int, dst []byte) {
	if err := mem.Offer(dst, s.gpu.pack(rank), s.gpu.exec.Pool); err != nil {
		_ = s.b.gpuFailed(err) // Fill cannot return an error, so the next call reports it
	}
}

// pullTokens starts the reads of the other ranks' packs, and copies the weights from their parts. layOut must have assigned the rows'
// positions.
func (s *stepState) pullTokens() error {
	g, in, f := &s.gpu, &s.in, &s.b.format
	size, rows := f.packed(), 0
	for r := range in.sources {
		if r != s.b.rank {
			rows += in.sources[r].held
		}
	}
	if err := g.pulled.getOnGPU(g.exec.Pool, rows*size, false); err != nil {
		return err
	}
	puller, err := s.b.mem.dispatch.Executor(g.exec.Device)
	if err == nil {
		err = cmp.Or(puller.Reserve(in.count), g.exec.Reserve(in.count))
	}
	if err != nil {
		return err
	}
	g.unpacked = rows*size > 0
	g.weights = grow(g.weights, in.rows*f[tensorWeights]/4)
	in.table[tensorWeights] = bytesOf(g.weights)
	room := g.pulled.data
	for r := range in.sources {
		src := &in.sources[r]
		if src.mem == nil {
			continue
		}
		if f[tensorWeights] > 0 {
			ranges.Copy(in.table[tensorWeights], src.mem[collectives.PullBytes:], f[tensorWeights], in.moves[src.moves.from:src.moves.to], in.count)
		}
		if r == s.b.rank {
			src.pack = g.pack(r)
		} else {
			src.pack, room = room[:src.held*size], room[src.held*size:]
			if !s.b.mem.dispatch.PullOn(puller, r, src.mem, src.pack) && len(src.pack) > 0 {
				g.unpacked = false
			}
		}
		src.mem = nil
	}
	if g.unpacked {
		s.queueUnpack(puller)
	}
	return nil
}

// checkReference returns an error unless a reference to GPU memory is for exactly want bytes.
func checkReference(reference []byte, want int) error {
	if n := collectives.Offered(reference); n != uint64(want) {
		return fmt.Errorf("it offers %d bytes of GPU memory, want %d", n, want)
	}
	return nil
}

// unpackTokens moves the received rows from their packs to their final positions, unless that is queued already, and waits for it.
func (s *stepState) unpackTokens() error {
	g := &s.gpu
	defer g.pulled.put()
	defer g.packs.put()
	if !g.unpacked {
		s.queueUnpack(g.exec)
	}
	return s.finishOnGPU()
}

func (s *stepState) queueUnpack(x *executor.Executor) {
	g, in, size := &s.gpu, &s.in, s.b.format.packed()
	g.moves.Reset()
	for r := range in.sources {
		src := &in.sources[r]
		for _, m := range in.moves[src.moves.from:src.moves.to] {
			for i := range m.Count {
				g.moves.Add(gpu.Address(src.pack)+uint64(int(m.From+i)*size), uint64(m.To+i))
			}
		}
	}
	g.describeColumns(&s.b.format, nil, &in.table)
	x.MoveRows(g.columns, &g.moves, kernels.Cast{})
}

// packOnStream does the GPU work of StartCombine, with a single wait. It reports whether experts is nil or equals the dispatched ids. If it
// returns an error or false, the caller may call StartCombine again. A lack of memory fails the step on all ranks.
func (s *stepState) packOnStream(ctx context.Context, y []byte, weights []float32, experts []int64, onGPU resultLocations) (routed bool, err error) {
	g := &s.gpu
	if err := s.follow(ctx); err != nil {
		return false, err
	}
	lack := s.packResults(y)
	g.sumWeights.put()
	if lack == nil && onGPU.weights {
		if lack = g.sumWeights.getOnGPU(g.exec.Pool, 4*len(weights), false); lack == nil {
			g.exec.Copy(g.sumWeights.data, bytesOf(weights))
		}
	}
	if lack == nil && onGPU.experts {
		var host []byte
		if host, lack = s.b.gpus().pinnedBuffer(g.exec.Device, 8*len(experts)); lack == nil {
			g.exec.Copy(host, bytesOf(experts))
			experts = As[int64](host)
		}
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
	weights := As[float32](g.sumWeights.data)
	if err := s.download(nil, &weights); err != nil {
		return err
	}
	copy(s.out.weights, weights)
	g.sumWeights.put()
	return nil
}

// packResults queues the packing of a combine. Each source rank's pack holds the results for its rows, in the order in which it sent them.
func (s *stepState) packResults(y []byte) error {
	g, in, size := &s.gpu, &s.in, s.form.rowBytes()
	if err := g.packs.getOnGPU(g.exec.Pool, in.count*size, false); err != nil {
		return err
	}
	if err := g.exec.Reserve(max(in.count, len(s.out.experts)+len(s.form.bias)*s.out.tokens)); err != nil { // reserve enough for the sum too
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
	g.columns = append(g.columns[:0], kernels.Column{
		Src:   kernels.Side{Address: gpu.Address(y), Stride: uint64(size)},
		Dst:   kernels.Side{Address: gpu.Address(g.packs.data), Stride: uint64(size)},
		Bytes: uint64(size),
	})
	g.exec.MoveRows(g.columns, &g.moves, kernels.Cast{})
	return nil
}

// pullResults returns the memory for the n bytes of results from a rank. During fetchCombine it also starts reading them.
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
		m.b.mem.combine.PullOn(m.gpu.puller, rank, reference, rows)
	}
	return rows, nil
}

// sumOnGPU writes the sums of a successful step to y, after the work that is already queued on the caller's stream.
func (s *stepState) sumOnGPU(ctx context.Context, y []byte) error {
	if err := s.follow(ctx); err != nil {
		return err
	}
	s.gpu.exec.WeightedSum(y, s.sums.terms, s.sums.ends, s.form.dtype, s.weightsOnGPU())
	return s.finishOnGPU()
}

// weightsOnGPU gives each term of the sums the index of its weight, so that the kernel can read weights that have stayed on the GPU.
func (s *stepState) weightsOnGPU() kernels.Weights {
	g, o := &s.gpu, &s.out
	if g.sumWeights.data == nil {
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
