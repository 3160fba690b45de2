package plan

import (
	"fmt"
	"time"

	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/base/wire"
)

// On GPUs, the host's driver calls and waits take longer than moving the data, except in large operations. The costs that hosts measure
// therefore do not apply. The following are estimates for an H100 with NVLink and its own network adapter, and were not measured. Only
// their ratios matter.
const (
	gpuRound   = 20 * time.Microsecond // one wait for the GPU, plus the frame that tells a peer where the result is
	gpuMessage = 3 * time.Microsecond  // the time to queue one read

	// These rates are in bytes per nanosecond.
	gpuLocalRate   = 700 // copied or summed within a GPU
	gpuPeerRate    = 300 // read from a GPU of the same host
	gpuNetworkRate = 40  // read from another host
)

const (
	// A block is read in pieces of gpuPieceBytes, so that each transfer takes far longer than its driver call. Pieces are smaller only if a
	// wave would otherwise exceed gpuWaveBytes, because a wave needs about twice its size in scratch memory.
	gpuPieceBytes = 16 << 20
	gpuWaveBytes  = 256 << 20
	gpuLanes      = 2

	// mostTermsOnGPU is the largest number of sources that one reduction kernel can sum.
	mostTermsOnGPU = 256
)

// onGPU adapts a layout to GPU memory, where ranks have no staging buffers to share.
func (l Layout) onGPU() Layout {
	l.Lanes, l.Place = gpuLanes, 0
	if l.message == wire.MaxPayload { // otherwise the group has small staging buffers, and its pieces stay small too
		l.readPiece = min(gpuPieceBytes, gpuWaveBytes/max(l.Blocks, 1)&^(Align-1))
	}
	return l
}

func (p *Planner) refusesOnGPU(id ID, op ops.Op) string {
	alone := id == Pairwise || id == Slices && op != ops.Broadcast || id == Binomial && op == ops.Broadcast
	switch {
	case id == TwoShot || id == Bruck && op == ops.AllToAll:
		return "it would copy GPU memory through the host"
	case id == OneShot && op != ops.AllReduce && op != ops.Reduce && op != ops.Broadcast:
		return "on GPUs, slices or pairwise does this in one hop"
	case len(p.ranks) == 1 && !alone:
		return "there is only one rank"
	case id == TwoLevel && (len(p.hosts) == 1 || p.most == 1):
		return "it needs several hosts, and several ranks on one of them"
	case reduces(op) && p.termsOfASum(id) > mostTermsOnGPU:
		return fmt.Sprintf("a GPU sums at most %d contributions at once", mostTermsOnGPU)
	}
	return ""
}

// termsOfASum returns the most values that one step of an algorithm adds together.
func (p *Planner) termsOfASum(id ID) int64 {
	switch id {
	case OneShot, Slices, Bruck:
		return int64(len(p.ranks))
	case TwoLevel:
		return max(p.most, p.partials*int64(len(p.hosts)))
	}
	return 2
}

// timeOnGPU estimates the time of an algorithm on GPUs. It leaves out the completion hop, which is the same for all algorithms.
func (p *Planner) timeOnGPU(a *Algorithm, r Request) time.Duration {
	t := p.terms(a.ID, r)
	var w work
	var far int64 // the part of the bytes that goes to other hosts
	switch others := t.p - 1; a.ID {
	case OneShot:
		w = work{rounds: t.waves, messages: others * t.waves, bytes: others * t.n, reduced: t.up * t.p * t.n}
		far = (t.p - t.fewest) * t.n
	case TwoLevel:
		k, hosts := t.phases(), ceil(t.p, t.fewest)
		w = twoLevelWork(t)
		w.rounds, w.messages, far = 2*k*ceil(t.waves, gpuLanes), w.messages+k*t.waves*(t.most-1)*hosts, w.bytes
		w.bytes, w.copied = far+k*(t.n-t.n/t.most), 0
	default:
		w = a.work(t)
		far = w.bytes - w.bytes*(t.fewest-1)/max(others, 1)
	}
	bytes := far/gpuNetworkRate + (w.bytes-far)/gpuPeerRate + (w.reduced+w.copied)/gpuLocalRate
	return time.Duration(w.rounds)*gpuRound + time.Duration(w.messages)*gpuMessage + time.Duration(bytes)
}

// oneShot builds the schedule in which each rank that needs a result reads the whole input of every contributing rank. Only GPUs use it; in
// host memory, package collectives runs this algorithm without a Schedule.
func (b *builder) oneShot() {
	gives := func(i int) bool { return b.op != ops.Broadcast || i == b.root }
	takes := func(i int) bool { return b.op != ops.Reduce || i == b.root }
	var vs []int32
	if gives(b.me) {
		vs = append(vs, b.at(b.ranks[b.me], b.load(0, Plain)))
		for k := 1; k < b.n; k++ {
			if to := b.after(b.me, k); takes(to) {
				b.send(to, 0, vs[0])
			}
		}
	}
	if !takes(b.me) {
		return
	}
	for k := 1; k < b.n; k++ {
		if from := b.after(b.me, -k); gives(from) {
			vs = append(vs, b.at(b.ranks[from], b.recv(from, 0, Plain, 0)[0]))
		}
	}
	if b.op == ops.Broadcast {
		b.store(vs...)
	} else {
		b.sum(true, vs...)
	}
}
