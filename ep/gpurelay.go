package ep

import (
	"fmt"

	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
)

// gpuRelay is what gpuRows needs as a relay, or to use one. GPU memory dies with its owner, so the ranks of a host read
// each other's before the exchange is decided.
type gpuRelay struct {
	relayBlocks [][]byte  // by rank: its block of relayed tokens, or a copy of it
	copies      rowMemory // the results of the host's other ranks
	room        []byte    // the memory for either kind of copy that is not assigned yet
	listed      bool      // the terms of the host sums are complete, and the copies have been started

	pullAgain func()                                      // pullFromRelays
	add       func(parts [][]byte) (done bool, err error) // addHostSums
}

// putRelayedWeights writes the weights of the tokens that go to the host of rank r. They travel in the part, and not through the relay.
func (g *gpuRows) putRelayedWeights(r int, dst []byte) {
	o, size := &g.step.out, g.step.b.format[tensorWeights]
	tokens := o.crossings.To(r).Tokens
	for first, end := tokens.Run(0); first < end; first, end = tokens.Run(end) {
		dst = dst[copy(dst, o.rows[tensorWeights][first*size:end*size]):]
	}
}

// packRelayed lists the tokens for the host of rank r as rows from row on, if r is this rank's relay there. It returns the next free row.
func (g *gpuRows) packRelayed(r, row int) int {
	s := g.step
	x := &s.disp.relay
	tokens := s.out.crossings.To(r).Tokens
	for token := 0; token < s.out.tokens && x.relayOf(r) == r; token++ {
		if tokens.Has(token) {
			g.moves.Add(uint64(token), uint64(row))
			row++
		}
	}
	return row
}

// pullRelayed is dispatchRelay.read for GPU memory.
func (g *gpuRows) pullRelayed(location []byte) error {
	s := g.step
	x := &s.disp.relay
	mem := s.b.mem.dispatch
	if err := x.block.getOnGPU(g.exec.Pool, x.sizes[s.b.rank], false); err != nil {
		return err
	}
	g.offer(mem, location, x.block.data)
	for r := range s.in.sources {
		if src := &s.in.sources[r]; src.tokens != nil && src.via == s.b.rank {
			mem.Pull(r, src.mem, x.block.data[src.at:][:s.b.relayedBytes(src.held)])
		}
	}
	return nil
}

// pullFromRelays reads the blocks of the host's other relays, once those have arrived. If they are all mapped, the kernel that unpacks the
// rows reads them in place, and so only the rows that this rank needs.
func (g *gpuRows) pullFromRelays() {
	s := g.step
	x := &s.disp.relay
	mem := s.b.mem.dispatch
	clear(g.relayBlocks)
	g.relayBlocks[s.b.rank] = x.block.data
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
		g.relayBlocks[via], g.room = g.room[:n], g.room[n:]
		mem.Pull(via, location, g.relayBlocks[via])
	}
	puller, err := mem.Executor(g.exec.Device)
	g.queued = err == nil && (s.b.mem.peerReads.allowed && mem.ViewPulls(puller, g.relayBlocks) || mem.QueuePulls(puller))
	for r := range s.in.sources {
		if src := &s.in.sources[r]; src.tokens != nil {
			g.from[r] = g.relayBlocks[src.via][src.at:]
		}
	}
	if g.queued {
		g.queueUnpack(puller)
	}
}

// reserveHostSums allocates the sums of so many rows, and the room for copies of their terms.
func (g *gpuRows) reserveHostSums(rows int) error {
	s := g.step
	x := &s.comb.relay
	terms, copies := 0, 0
	for r := range x.via {
		if src := &s.in.sources[r]; x.serves(r) {
			terms += src.direct
			copies += max(src.direct-src.rows, 0)
		}
	}
	if err := x.sums.getOnGPU(g.exec.Pool, rows*s.form.rowBytes(), false); err != nil {
		return err
	}
	if err := g.copies.getOnGPU(g.exec.Pool, copies*s.form.rowBytes(), false); err != nil {
		return err
	}
	g.room, g.listed = g.copies.data, false
	return g.exec.Reserve(terms)
}

// pullForSum returns the n bytes of results that rank r has for a source. It starts to copy those of another rank.
func (g *gpuRows) pullForSum(r, source int, location []byte, n int) ([]byte, error) {
	if err := checkReference(location, n); err != nil {
		return nil, err
	}
	if r == g.step.b.rank {
		return g.pack(source), nil
	}
	if n > len(g.room) {
		return nil, fmt.Errorf("it has more results for rank %d than that has sent rows", source)
	}
	rows := g.room[:n:n]
	g.room = g.room[n:]
	g.step.b.mem.combine.Pull(r, location, rows)
	return rows, nil
}

// addHostSums computes a relay's sums. Its first call starts the copies, and its second adds them.
func (g *gpuRows) addHostSums(parts [][]byte) (done bool, err error) {
	s := g.step
	x := &s.comb.relay
	faultpoint.Hit(faultpoint.PullMid)
	if !g.listed {
		g.listed, err = x.listTerms(parts, g.pullForSum)
		if !g.listed {
			return true, err
		}
		if len(g.room) < len(g.copies.data) {
			s.b.mem.combine.QueuePulls(g.puller)
			return false, nil
		}
	}
	g.exec.WeightedSum(x.sums.data, x.terms.terms, x.terms.ends, s.form.dtype, kernels.Weights{})
	err = g.finish()
	return err == nil, nil // after an error this process leaves the world, and the group goes on without it
}

// sumHosts computes the host sums that no relay has made. The kernel's lists hold one launch, so it waits for it.
func (g *gpuRows) sumHosts() error {
	s := g.step
	list := &s.sums.hostList
	if len(list.ends) == 0 {
		return nil
	}
	g.exec.WeightedSum(s.sums.byHost.data[:len(list.ends)*s.form.rowBytes()], list.terms, list.ends, s.form.dtype, kernels.Weights{})
	return g.finish()
}
