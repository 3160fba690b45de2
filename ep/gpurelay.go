package ep

import (
	"fmt"

	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// These are the parts of dispatchRelay and combineRelay that differ for rows in GPU memory. Such memory dies with its owner, so the ranks
// of a host read each other's before the exchange is decided.

// putWeights writes the weights of the tokens that go to the host of rank r. They travel in the part, and not through the relay.
func (x *dispatchRelay) putWeights(r int, dst []byte) {
	o, size := &x.step.out, x.step.b.format[tensorWeights]
	tokens := o.crossings.To(r).Tokens
	for first, end := tokens.Run(0); first < end; first, end = tokens.Run(end) {
		dst = dst[copy(dst, o.rows[tensorWeights][first*size:end*size]):]
	}
}

// pack lists the tokens for the host of rank r as rows from row on, if r is this rank's relay there. It returns the next free row.
func (x *dispatchRelay) pack(r, row int) int {
	s := x.step
	tokens := s.out.crossings.To(r).Tokens
	for token := 0; token < s.out.tokens && x.relayOf(r) == r; token++ {
		if tokens.Has(token) {
			s.gpu.moves.Add(uint64(token), uint64(row))
			row++
		}
	}
	return row
}

// pull is read for GPU memory.
func (x *dispatchRelay) pull(location []byte) error {
	s, mem := x.step, x.step.b.mem.dispatch
	if err := x.block.getOnGPU(s.gpu.exec.Pool, x.sizes[s.b.rank], false); err != nil {
		return err
	}
	s.offer(mem, location, x.block.data)
	for r := range s.in.sources {
		if src := &s.in.sources[r]; src.tokens != nil && src.via == s.b.rank {
			mem.Pull(r, src.mem, x.block.data[src.at:][:s.b.relayedBytes(src.held)])
		}
	}
	return nil
}

// pullFromRelays reads the blocks of the host's other relays, once those have arrived. If they are all mapped, the kernel that unpacks the
// rows reads them in place, and so only the rows that this rank needs.
func (x *dispatchRelay) pullFromRelays() {
	s, g, mem := x.step, &x.step.gpu, x.step.b.mem.dispatch
	x.blocks[s.b.rank] = x.block.data
	for via, n := range x.sizes {
		if n == 0 || via == s.b.rank {
			continue
		}
		location := x.locate(via)
		if location == nil {
			return
		}
		if err := checkReference(location, n); err != nil {
			x.reject(via, err)
			return
		}
		x.blocks[via], x.room = x.room[:n], x.room[n:]
		mem.Pull(via, location, x.blocks[via])
	}
	puller, err := mem.Executor(g.exec.Device)
	g.queued = err == nil && (s.b.peerReads.allowed && mem.ViewPulls(puller, x.blocks) || mem.QueuePulls(puller))
	for r := range s.in.sources {
		if src := &s.in.sources[r]; src.tokens != nil {
			g.from[r] = x.blocks[src.via][src.at:]
		}
	}
	if g.queued {
		s.queueUnpack(puller)
	}
}

// reserveOnGPU allocates the sums of so many rows, and the room for copies of their terms.
func (x *combineRelay) reserveOnGPU(rows int) error {
	s, terms, copies := x.step, 0, 0
	for r := range x.via {
		if src := &s.in.sources[r]; x.serves(r) {
			terms += src.direct
			copies += max(src.direct-src.rows, 0)
		}
	}
	if err := x.sums.getOnGPU(s.gpu.exec.Pool, rows*s.form.rowBytes(), false); err != nil {
		return err
	}
	if err := x.copies.getOnGPU(s.gpu.exec.Pool, copies*s.form.rowBytes(), false); err != nil {
		return err
	}
	x.room, x.listed = x.copies.data, false
	return s.gpu.exec.Reserve(terms)
}

// pullResults is findResults for GPU memory. It starts to copy the results of another rank.
func (x *combineRelay) pullResults(r, source int, location []byte, n int) ([]byte, error) {
	s := x.step
	if err := checkReference(location, n); err != nil {
		return nil, err
	}
	if r == s.b.rank {
		return s.gpu.pack(source), nil
	}
	if n > len(x.room) {
		return nil, fmt.Errorf("it has more results for rank %d than that has sent rows", source)
	}
	rows := x.room[:n:n]
	x.room = x.room[n:]
	s.b.mem.combine.Pull(r, location, rows)
	return rows, nil
}

// addOnGPU is addResults for GPU memory. Its first call starts the copies, and its second adds them.
func (x *combineRelay) addOnGPU(parts [][]byte) (done bool, err error) {
	s := x.step
	if !x.listed {
		x.listed, err = x.listTerms(parts)
		if !x.listed {
			return true, err
		}
		if len(x.room) < len(x.copies.data) {
			s.b.mem.combine.QueuePulls(s.gpu.puller)
			return false, nil
		}
	}
	s.gpu.exec.WeightedSum(x.sums.data, x.terms.terms, x.terms.ends, s.form.dtype, kernels.Weights{})
	err = s.finishOnGPU()
	return err == nil, nil // after an error this process leaves the world, and the group goes on without it
}

// sumHostsOnGPU computes the host sums that no relay has made. The kernel's lists hold one launch, so it waits for it.
func (s *stepState) sumHostsOnGPU() error {
	list := &s.sums.hostList
	if len(list.ends) == 0 {
		return nil
	}
	s.gpu.exec.WeightedSum(s.sums.byHost.data[:len(list.ends)*s.form.rowBytes()], list.terms, list.ends, s.form.dtype, kernels.Weights{})
	return s.finishOnGPU()
}
