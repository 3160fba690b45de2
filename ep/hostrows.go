package ep

import (
	"context"
	"fmt"

	"github.com/serry-project/serry/ep/internal/ranges"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/compute/blocks"
	"github.com/serry-project/serry/internal/compute/vec"
)

// hostRows is the rowPath for host memory. The ranks of a host read each other's rows in place. Small parts carry
// their rows, and large ones between hosts are read straight into their final positions.
type hostRows struct {
	step *stepState
	add  func(parts [][]byte) (done bool, err error) // addHostSums, bound once so that a step allocates nothing
}

func (p *hostRows) enter(_ context.Context, invalid error) (_, _ error) { return invalid, nil }
func (p *hostRows) flush() error                                        { return nil }
func (p *hostRows) gather(context.Context) error                        { return nil }
func (p *hostRows) detach()                                             {}
func (p *hostRows) release()                                            {}

func (p *hostRows) stage(in Batch, tokens int) error {
	o, b := &p.step.out, p.step.b
	o.copyRouting(&in)
	if err := o.mem.alloc(b.mem.dispatch, blocks.Tokens, b.format.offset(nTensors, tokens, tensorAlign)); err != nil {
		return err
	}
	o.rows.cut(&b.format, o.mem.data, tokens, tensorAlign)
	x, scales := o.rows[tensorX], As[float32](o.rows[tensorScales])
	if !b.cfg.FP8 || in.X.DType == F8E4M3 {
		vec.Move(x, in.X.Data, len(x))
	} else if err := CastFP8(x, scales, in.X, b.cfg.Hidden, b.cfg.RoundScales); err != nil {
		return err
	}
	copy(scales, in.Scales)
	for i, extra := range in.Extra {
		vec.Copy(o.rows[tensorExtra+i], extra)
	}
	return nil
}

func (p *hostRows) sizeTokens(sizes []int) {
	s, b := p.step, p.step.b
	for r := s.active.Next(0); r >= 0; r = s.active.Next(r + 1) {
		entries := s.out.plan.Count(r)
		inline, shared := dispatchPart(entries, s.out.plan.TokenCount(r), b.tokenBytes), sharedDispatchPart(entries)
		switch {
		case s.out.crossings.To(r) != nil:
			sizes[r] = shared
		case b.mem.readsInPlace(r, b.mem.dispatch, inline, shared):
			s.disp.inPlace.Add(r)
			sizes[r] = shared
		default:
			sizes[r] = inline
		}
	}
}

func (p *hostRows) putTokens(r int, dst []byte) (flags uint8) {
	s, mem := p.step, p.step.b.mem.dispatch
	switch {
	case s.out.crossings.To(r) != nil:
		s.disp.relay.send(r, dst)
	case !s.disp.inPlace.Has(r):
		clear(dst[s.out.putRows(dst, r):])
	default:
		clear(dst[lend(mem, r, &s.out.mem, dst):])
		if onAnotherHost(mem, r) {
			s.out.eachRow(r, func(row []byte) { mem.Send(r, row) })
		}
		return flagShared
	}
	return 0
}

func (p *hostRows) fetchTokens(parts [][]byte) {
	s := p.step
	p.layOut(parts)
	s.disp.relay.fetch(s.disp.relay.read)
	s.in.fetch()
}

func (p *hostRows) takeTokens(parts [][]byte) {
	s := p.step
	if !s.disp.fetched {
		p.layOut(parts)
	}
	s.disp.relay.findRows()
	s.in.gather()
}

func (p *hostRows) layOut(parts [][]byte) {
	p.step.disp.layOut(parts, p.step.b.tokenBytes, p.findTokens, p.step.in.allocate)
	p.keepPaddedShape()
}

// findTokens checks the reference with which src.mem starts. If the rows are in shared memory, it points src.mem at them.
func (p *hostRows) findTokens(r int, src *source) (err error) {
	b, tokens := p.step.b, src.held
	switch relayed := src.tokens != nil; {
	case !src.shared:
		return nil
	case relayed && src.via != b.rank:
		src.mem = nil
		return nil
	case relayed:
		tokens = src.batch
	}
	size := uint64(b.format.offset(nTensors, tokens, tensorAlign))
	if !onAnotherHost(b.mem.dispatch, r) && src.tokens == nil {
		src.mem, err = sharedRows(b.mem.dispatch, r, getOffset(src.mem), 0, size)
		return err
	}
	src.mem, src.remote = nil, src.tokens == nil
	if !onAnotherHost(b.mem.dispatch, r) || !b.mem.dispatch.Attached(r, 0, size) {
		return fmt.Errorf("its %d tokens lie outside of the memory that it has lent", tokens)
	}
	return nil
}

func (p *hostRows) alloc(m *rowMemory, use blocks.Use, n int) error {
	if use == blocks.Results {
		return m.get(p.step.b.mem.combine, use, n)
	}
	return m.get(p.step.b.mem.own, use, n)
}

func (p *hostRows) keep(_ context.Context, y []byte, _ []float32, experts []int64) (routed bool, _ error) {
	s := p.step
	if !s.out.routedBy(experts) {
		return false, nil
	}
	err := s.in.keep(y)
	if err == nil {
		err = p.reserveSums()
	}
	s.setMemoryErr(err)
	return true, nil
}

// reserveSums allocates memory for the results from other hosts. It runs before the combine is published, while
// running out of memory can still be reported to all ranks.
func (p *hostRows) reserveSums() error {
	s, mem, rows := p.step, p.step.b.mem, 0
	for r := s.active.Next(0); r >= 0 && mem.combine != nil; r = s.active.Next(r + 1) {
		if !mem.combine.Local(r) {
			rows += s.out.expected(r)
		}
	}
	if err := s.sums.byHost.get(nil, blocks.Sums, s.sums.hostSumBytes()); err != nil {
		return err
	}
	from := mem.own
	if from != nil && from.Capped() { // no peer reads this memory, so take private memory, which does not count against the limit on shared memory
		from = nil
	}
	return s.sums.fetched.alloc(from, blocks.Returned, rows*s.form.rowBytes())
}

func (p *hostRows) sizeResults(sizes []int) {
	s, c, mem := p.step, &p.step.comb, p.step.b.mem
	if rows, ok := c.relay.plan(); ok {
		s.setMemoryErr(c.relay.sums.alloc(mem.combine, blocks.Relayed, rows*s.form.rowBytes()))
	}
	for r := c.survivors.Next(0); r >= 0; r = c.survivors.Next(r + 1) {
		src := &s.in.sources[r]
		inline, shared := combinePart(src.rows, s.form.rowBytes()), sharedCombinePart(src.spans.to-src.spans.from)
		switch {
		case c.relay.serves(r):
			sizes[r] = sharedCombinePart(1)
		case c.relay.summed(r):
			sizes[r] = combinePart(0, 0)
		case mem.readsInPlace(r, mem.combine, inline, shared):
			c.inPlace.Add(r)
			sizes[r] = shared
		default:
			sizes[r] = inline
		}
	}
}

func (p *hostRows) putResults(r int, h header, part []byte) header {
	s, c, mem := p.step, &p.step.comb, p.step.b.mem.combine
	src, size := &s.in.sources[r], s.form.rowBytes()
	rest := c.relay.putTrailer(r, part, p.offerToRelay)[headerBytes:]
	switch {
	case c.relay.summed(r):
		if sums, ok := c.relay.sumsFor(r, &h, rest, p.add); ok {
			h.flags, h.entries = h.flags|flagShared, 1
			sums.put(rest[offsetBytes:])
			mem.Lend(c.relay.sums.block)
			mem.AttachFor(r, c.relay.sums.data)
			mem.Send(r, sums.of(c.relay.sums.data, size))
		}
	case c.inPlace.Has(r):
		spans, remote := s.in.spans[src.spans.from:src.spans.to], onAnotherHost(mem, r)
		h.flags, h.entries = h.flags|flagShared, uint32(len(spans))
		rest = rest[lend(mem, r, s.in.results, rest):]
		for i, sp := range spans {
			sp.put(rest[i*spanBytes:])
			if remote {
				mem.Send(r, sp.of(s.in.results.data, size))
			}
		}
		clear(rest[len(spans)*spanBytes:])
	default:
		clear(rest[ranges.Pack(rest, s.in.results.data, size, s.in.moves[src.moves.from:src.moves.to]):])
	}
	return h
}

// offerToRelay writes the location of this rank's results for a source. In the layout PerRank they are one range.
func (p *hostRows) offerToRelay(source int, location []byte) {
	s := p.step
	first := s.in.spans[s.in.sources[source].spans.from].first
	s.b.mem.combine.Lend(s.in.results.block)
	putOffset(location, s.in.results.block.Offset+int(first)*s.form.rowBytes())
}

// addHostSums computes a relay's sums, from the parts of this host's ranks.
func (p *hostRows) addHostSums(parts [][]byte) (done bool, err error) {
	s, x := p.step, &p.step.comb.relay
	faultpoint.Hit(faultpoint.PullMid)
	listed, err := x.listTerms(parts, func(r, _ int, location []byte, n int) ([]byte, error) {
		return sharedRows(s.b.mem.combine, r, getOffset(location), 0, uint64(n))
	})
	if listed {
		x.terms.sum(x.sums.data, &s.form)
	}
	x.terms.forget()
	return true, err
}

func (p *hostRows) fetchResults(parts [][]byte) {
	s := p.step
	for r, part := range parts {
		if onAnotherHost(s.b.mem.combine, r) && !s.comb.readEarly(r, part, s.sums.read) {
			return
		}
	}
}

// takeResults sums the results without copying them first.
func (p *hostRows) takeResults(parts [][]byte) {
	s, m := p.step, &p.step.sums
	defer m.list.forget() // the terms are in the memory of peers
	defer m.hostList.forget()
	if !s.comb.read(parts, m.read) {
		return
	}
	s.comb.markLost()
	if !s.comb.listTerms() {
		return
	}
	dst, n := m.target, len(m.list.ends)*s.form.rowBytes()
	m.direct = dst != nil
	if !m.direct {
		if len(m.staged.data) != n { // no output is known yet, because the step completes before its Result
			_ = m.staged.get(nil, blocks.Sums, n)
		}
		dst = m.staged.data
	}
	m.hostList.sum(m.byHost.data, &s.form)
	m.list.sum(dst, &s.form)
}

func (p *hostRows) sum(_ context.Context, y []byte) error {
	if m := &p.step.sums; !m.direct {
		vec.Move(y, m.staged.data, len(y))
	}
	return nil
}
