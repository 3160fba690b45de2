package ep

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/ep/internal/ranges"
	"github.com/serry-project/serry/internal/compute/blocks"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/executor"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// A row in packed form has the token's tensors one after the other, except for its weights, which travel in the part.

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

// describeColumns describes the tensors that a kernel must move between a table and packed rows. Src is the table's side, and Dst that of
// the packed rows, which start at packed.Address.
func (g *gpuRows) describeColumns(f *format, t *table, packed kernels.Side) {
	g.columns = g.columns[:0]
	for i, size := range f {
		if size > 0 && i != tensorWeights {
			g.columns = append(g.columns, kernels.Column{Src: side(t[i], size), Dst: packed, Bytes: uint64(size)})
			packed.Address += uint64(roundUp(size, packAlign))
		}
	}
}

func side(rows []byte, stride int) kernels.Side {
	return kernels.Side{Address: gpu.Address(rows), Stride: uint64(stride)}
}

// stage queues the copy of a valid batch's tokens into the pool, and replaces its ids and weights with copies on the host. The tokens
// are staged before they are routed, so that both take a single kernel and a single wait.
func (g *gpuRows) stage(in Batch, tokens int) error {
	s := g.step
	c, size := &s.b.cfg, s.b.format.packed()
	if err := g.staged.getOnGPU(g.exec.Pool, tokens*size, false); err != nil {
		return err
	}
	input := table{tensorX: in.X.Data, tensorScales: bytesOf(in.Scales)}
	copy(input[tensorExtra:], in.Extra)
	g.describeColumns(&s.b.format, &input, side(g.staged.data, size))
	var cast kernels.Cast
	if c.FP8 && in.X.DType != F8E4M3 {
		cast = kernels.Cast{From: in.X.DType, Hidden: c.Hidden, PowerOfTwo: c.RoundScales}
		g.columns[0].Src.Stride = uint64(c.rowBytes())
	}
	copies, err := g.routingCopies(&in)
	if err != nil {
		return err
	}
	g.exec.CopyRows(g.columns, tokens, cast, copies)
	s.in.into = in.Into
	// The caller's stream may still be writing ids and weights that it has put into pinned memory itself.
	if len(copies[0].Src)+len(copies[1].Src) > 0 || gpu.IsPinned(in.ids()) || gpu.IsPinned(bytesOf(in.Weights)) {
		if err := g.finish(); err != nil {
			return err
		}
	}
	s.out.copyRouting(&in)
	err = s.out.mem.alloc(nil, blocks.Tokens, tokens*s.b.format[tensorWeights])
	s.out.rows = table{tensorWeights: s.out.mem.data}
	return err
}

// sizeTokens lets the ranks of one host read their rows straight from the staged tokens, if they can. The others get a pack.
func (g *gpuRows) sizeTokens(sizes []int) {
	s := g.step
	b, oneHost := s.b, s.b.onOneHost(s.active)
	for r := s.active.Next(0); r >= 0; r = s.active.Next(r + 1) {
		entries, rows := s.out.plan.Count(r), s.out.plan.TokenCount(r)
		if entries > 0 && (r == b.rank || oneHost && !b.mem.peerReads.packReaders.Has(r)) {
			s.disp.inPlace.Add(r)
			rows = s.out.tokens
		}
		if crossing := s.out.crossings.To(r); crossing != nil {
			rows = crossing.Rows
		}
		sizes[r] = gpuDispatchPart(entries, rows, b.format[tensorWeights])
	}
	s.setMemoryErr(g.packTokens())
}

// putTokens writes a reference to the tokens, and their weights.
func (g *gpuRows) putTokens(r int, dst []byte) (flags uint8) {
	s := g.step
	g.offer(s.b.mem.dispatch, dst, g.tokensFor(r))
	dst = dst[collectives.PullBytes:]
	clear(dst)
	switch {
	case s.out.crossings.To(r) != nil:
		g.putRelayedWeights(r, dst)
	case !s.disp.inPlace.Has(r):
		s.out.putRows(dst, r)
	default:
		copy(dst, s.out.rows[tensorWeights])
		return flagShared
	}
	return 0
}

func (g *gpuRows) fetchTokens(parts [][]byte) {
	s := g.step
	g.layOut(parts)
	s.disp.relay.fetch(g.pullRelayed)
	if s.disp.relay.used && !s.poisoned() {
		s.b.mem.dispatch.AfterLocalFetches(g.pullAgain)
	}
}

func (g *gpuRows) takeTokens(parts [][]byte) {
	if !g.step.disp.fetched {
		g.layOut(parts)
	}
}

func (g *gpuRows) layOut(parts [][]byte) {
	g.queued = false
	g.step.disp.layOut(parts, g.step.b.format[tensorWeights], g.findTokens, g.pullTokens)
}

// findTokens checks the reference with which src.mem starts.
func (g *gpuRows) findTokens(_ int, src *source) error {
	if src.tokens != nil && src.via != g.step.b.rank {
		return checkReference(src.mem, 0)
	}
	return checkReference(src.mem, src.held*g.step.b.format.packed())
}

// allocate gives the received rows the caller's Destination, or memory from its allocator, or else memory of the pool.
func (g *gpuRows) allocate() (err error) {
	s := g.step
	in := &s.in
	switch {
	case in.into.given():
		in.table = in.into.table(&s.b.format, in.rows)
	case g.allocator != nil && in.x.data == nil: // otherwise Reserve has promised memory of the pool
		in.table, err = g.borrowTable(&s.b.format, in.rows)
	default:
		err = in.allocate()
	}
	return err
}

// packTokens builds the pack of each rank that is not in s.disp.inPlace, for the current routing. It waits for them, and for the staged tokens.
func (g *gpuRows) packTokens() error {
	s := g.step
	plan, size := &s.out.plan, s.b.format.packed()
	g.starts = grow(g.starts, s.b.size+1)
	g.starts[0] = 0
	g.moves.Reset()
	rows := 0
	for r := range s.b.size {
		if s.active.Has(r) && s.out.crossings.To(r) != nil {
			rows = g.packRelayed(r, rows)
		} else if !s.disp.inPlace.Has(r) {
			last := -1
			for _, id := range plan.Rows(r) {
				if t := int(id) / plan.TopK; t != last {
					g.moves.Add(uint64(t), uint64(rows))
					rows, last = rows+1, t
				}
			}
		}
		g.starts[r+1] = rows * size
	}
	if err := g.packs.getOnGPU(g.exec.Pool, rows*size, false); err != nil {
		return err
	}
	if rows*size > 0 {
		if err := g.exec.Reserve(rows); err != nil {
			return err
		}
		g.columns = append(g.columns[:0], kernels.Column{Src: side(g.staged.data, size), Dst: side(g.packs.data, size), Bytes: uint64(size)})
		g.exec.MoveRows(g.columns, &g.moves, kernels.Copies{}, kernels.Numbers{})
	}
	return g.finish()
}

// tokensFor returns the memory in which rank r finds its rows.
func (g *gpuRows) tokensFor(r int) []byte {
	if g.step.disp.inPlace.Has(r) {
		return g.staged.data
	}
	return g.pack(r)
}

// pullTokens starts to read the rows of the other ranks, and copies the weights from their parts. layOut must have assigned the rows'
// positions.
func (g *gpuRows) pullTokens() error {
	s := g.step
	in, f, mem := &s.in, &s.b.format, s.b.mem.dispatch
	if err := g.allocate(); err != nil {
		return err
	}
	size, rows := f.packed(), 0
	for r := range in.sources {
		if src := &in.sources[r]; r != s.b.rank && (src.tokens == nil || src.via != s.b.rank) {
			rows += src.held
		}
	}
	// The caller of a step with a Destination may have queued more work by now, which the step must not wait for.
	if err := g.roomForCopies(&g.pulled, rows*size, g.mayBorrowForCopies() && !s.in.into.given()); err != nil {
		return err
	}
	if err := g.awaitBorrowed(); err != nil {
		return err
	}
	puller, err := mem.Executor(g.exec.Device)
	if n := in.count + len(s.in.into.Counts); err == nil {
		err = cmp.Or(puller.Reserve(n), g.exec.Reserve(n))
	}
	if err != nil {
		return err
	}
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
		if src.tokens != nil {
			continue
		}
		if r == s.b.rank {
			g.from[r] = g.tokensFor(r)
		} else {
			g.from[r], room = room[:src.held*size], room[src.held*size:]
			mem.Pull(r, src.mem, g.from[r])
		}
		src.mem = nil
	}
	if s.disp.relay.used { // the rows are unpacked when those of the relays have arrived too
		g.room = room
		mem.QueuePulls(puller)
		return nil
	}
	if rows*size == 0 {
		return nil
	}
	viewed := s.b.readsPeersInPlace(s.active) && mem.ViewPulls(puller, g.from)
	s.b.mem.peerReads.noteDispatch(viewed)
	g.queued = viewed || mem.QueuePulls(puller)
	if g.queued {
		g.queueUnpack(puller)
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

// gather moves the received rows to their final positions, unless that has happened within the exchange.
func (g *gpuRows) gather(ctx context.Context) (err error) {
	if g.step.poisoned() {
		return nil
	}
	g.useStream(ctx)
	switch {
	case g.queued:
		err = g.finish()
	case gpu.IsInStreamOrder(ctx):
		g.exec.Follow(g.stream)
		g.queueUnpack(g.exec)
		err = g.conclude(ctx, &g.staged, &g.packs, &g.pulled, &g.step.disp.relay.block)
	default: // not on the caller's stream, which may have more work by now
		g.queueUnpack(g.exec)
		err = g.finish()
	}
	g.queued = false
	g.staged.put()
	g.packs.put()
	g.pulled.put()
	return err
}

// queueUnpack queues the kernel that takes the received rows and their counts to their final positions.
func (g *gpuRows) queueUnpack(x *executor.Executor) {
	g.describeUnpack()
	x.MoveRows(g.columns, &g.moves, kernels.Copies{}, kernels.Numbers{Dst: bytesOf(g.step.in.into.Counts), Values: g.counts})
}

// describeUnpack sets the columns, the moves and the counts with which the received rows reach their final positions. The sources
// start with this rank and wrap around, so that the ranks do not all read the same GPU at the same time.
func (g *gpuRows) describeUnpack() {
	s := g.step
	in, size := &s.in, s.b.format.packed()
	g.moves.Reset()
	for k := range in.sources {
		r := (s.b.rank + k) % len(in.sources)
		src := &in.sources[r]
		for _, m := range in.moves[src.moves.from:src.moves.to] {
			for i := range m.Count {
				g.moves.Add(gpu.Address(g.from[r])+uint64(int(m.From+i)*size), uint64(m.To+i))
			}
		}
	}
	g.describeColumns(&s.b.format, &in.table, kernels.Side{Stride: 1}) // the moves have the addresses of the packed rows
	for i := range g.columns {
		c := &g.columns[i]
		c.Src, c.Dst = c.Dst, c.Src
	}
	if s.in.into.ColumnMajor && s.b.cfg.FP8 {
		g.columns[tensorScales].BlockRows = uint64(s.b.cfg.blockRows(s.b.size))
	}
	g.counts = slices.Grow(g.counts[:0], len(s.in.into.Counts))[:len(s.in.into.Counts)]
	clear(g.counts[copy(g.counts, in.counts):])
}
