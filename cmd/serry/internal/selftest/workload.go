package selftest

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
	"github.com/serry-project/serry/internal/lanes"
	"github.com/serry-project/serry/pg"
)

var le = binary.LittleEndian

// shape is that of a step. It has at least a token for each rank.
type shape struct{ ranks, tokens, topK, local, hidden int }

// place lays the tensors of a step out from an address on, and returns their end. The experts change nothing.
func (s shape) place(at uint64) (dispatch, combine kernels.Step, end uint64) {
	take := func(n int) uint64 {
		size := uint64(n+15) &^ 15
		at += size
		return at - size
	}
	choices, rows := s.tokens*s.topK, s.local*s.ranks*s.tokens
	dispatch = kernels.Step{
		X: take(2 * s.tokens * s.hidden), IDs: take(8 * choices), Weights: take(4 * choices),
		Out: take(2 * rows * s.hidden), Counts: take(4 * s.local), Sources: take(4 * rows),
		Ranges: take(8 * s.local * s.ranks), Outcome: take(4 * (1 + s.tokens + choices)),
		Ranks: uint32(s.ranks), Tokens: uint32(s.tokens), MaxTokens: uint32(s.tokens), TopK: uint32(s.topK),
		IDColumns: uint32(s.topK), LocalExperts: uint32(s.local), Hidden: uint32(s.hidden),
	}
	combine = dispatch
	combine.X, combine.Out = dispatch.Out, take(2*s.tokens*s.hidden)
	return dispatch, combine, at
}

func (s shape) resultBytes() uint64 {
	return uint64(lanes.Count * s.ranks * s.tokens * s.topK * 2 * s.hidden)
}

// input returns the start of a rank's tensors for a step, which any rank can compute. It has rows for all ranks.
func (s shape) input(step uint64, rank int) []byte {
	at, _, _ := s.place(0)
	b, random := make([]byte, at.Out), rand.New(rand.NewPCG(step, uint64(rank)))
	for i := range s.tokens * s.hidden {
		le.PutUint16(b[2*i:], dtype.ToBF16(random.Float32()-0.5))
	}
	for t := range s.tokens {
		first, experts := t%s.ranks*s.local+random.IntN(s.local), s.ranks*s.local
		for k := range s.topK {
			le.PutUint64(b[at.IDs:][8*(t*s.topK+k):], uint64((first+k*(experts/s.topK))%experts))
			le.PutUint32(b[at.Weights:][4*(t*s.topK+k):], math.Float32bits(random.Float32()))
		}
	}
	return b
}

// sets are the contributors of a step's halves, as bits. Both are 0 if the lane has gone out.
type sets struct{ dispatch, combine uint32 }

// verify compares a rank's tensors after a step with what the CPU computes for the sets that they show.
func (s shape) verify(got []byte, step uint64, rank int) (found sets, err error) {
	at, sums, _ := s.place(0)
	found.combine = le.Uint32(got[at.Outcome:])
	if found.combine == 0 {
		return found, nil
	}
	for i := range s.local * s.ranks {
		found.dispatch |= min(le.Uint32(got[at.Ranges:][8*i:]), 1) << (i % s.ranks)
	}
	row, blocks := 2*s.hidden, make([][]byte, s.local)
	for source := range s.ranks {
		in := s.input(step, source)
		for i := range s.tokens * s.topK {
			if e := int(le.Uint64(in[at.IDs:][8*i:])); e/s.local == rank && found.dispatch>>source&1 != 0 {
				blocks[e%s.local] = append(blocks[e%s.local], in[i/s.topK*row:][:row]...)
			}
		}
	}
	for e, want := range blocks {
		rows := got[at.Out:][e*s.ranks*s.tokens*row:][:row*int(le.Uint32(got[at.Counts:][4*e:]))]
		if !bytes.Equal(rows, want) || found.combine&^found.dispatch != 0 {
			return found, fmt.Errorf("rank %d has received wrong rows in step %d", rank, step)
		}
	}
	in := s.input(step, rank)
	for i := range s.tokens * s.hidden {
		sum, first := float32(0), i/s.hidden*s.topK
		for k := first; k < first+s.topK; k++ {
			if owner := le.Uint64(in[at.IDs:][8*k:]) / uint64(s.local); found.combine>>owner&1 != 0 {
				sum += float32(dtype.FromBF16(le.Uint16(in[2*i:])) * math.Float32frombits(le.Uint32(in[at.Weights:][4*k:])))
			}
		}
		if le.Uint16(got[sums.Out:][2*i:]) != dtype.ToBF16(sum) {
			return found, fmt.Errorf("rank %d has a wrong sum in step %d", rank, step)
		}
	}
	return found, nil
}

// participant is a rank with lanes, on the GPU of its number, modulo the number of GPUs.
type participant struct {
	world  *pg.World
	stream gpu.Stream
	buffer *lanes.Buffer
	link   *lanes.Link
}

func newParticipant(ctx context.Context, w *pg.World, resultBytes uint64) (*participant, error) {
	if err := gpu.Load(); err != nil {
		return nil, err
	}
	d, err := gpu.Open(w.Rank() % len(gpu.Devices()))
	if err != nil {
		return nil, err
	}
	p := &participant{world: w}
	if p.stream, err = d.NewStream(); err != nil {
		return nil, err
	}
	if p.buffer, err = lanes.New(d, w.Rank(), w.Size(), resultBytes); err != nil {
		return nil, err
	}
	if p.link, err = lanes.NewLink(ctx, w.Group, p.buffer, 1<<w.Size()-1); err != nil {
		return nil, errors.Join(err, p.buffer.Close())
	}
	p.link.DrainAtBoundaries()
	p.buffer.Route(p.link)
	return p, nil
}

// workload is a number of passes that are queued at once. A pass has two overlapping steps.
type workload struct {
	*participant
	shape
	tensors, host []byte // those of one pass, and those of all
	stepBytes     int
}

func (p *participant) newWorkload(s shape, passes int) (_ *workload, err error) {
	_, _, size := s.place(0)
	w, d := &workload{participant: p, shape: s, stepBytes: int(size)}, p.stream.Device()
	if w.tensors, err = d.Alloc(lanes.Count * w.stepBytes); err != nil {
		return nil, err
	}
	w.host, err = d.Pinned(passes * len(w.tensors))
	return w, err
}

// The launches of a step with receive hooks, and without.
var (
	withHooks    = []kernels.Phase{kernels.Dispatch, kernels.Receive, kernels.Combine, kernels.Sum}
	withoutHooks = []kernels.Phase{kernels.WholeDispatch, kernels.WholeCombine}
)

// run queues some phases, each on the first n lanes.
func (w *workload) run(n int, phases ...kernels.Phase) error {
	for _, phase := range phases {
		for lane := range n {
			step, combine, _ := w.place(gpu.Address(w.tensors[lane*w.stepBytes:]))
			if !phase.Dispatches() {
				step = combine
			}
			if err := w.buffer.Run(w.stream.Handle(), lane, phase, &step); err != nil {
				return err
			}
		}
	}
	return nil
}

// pass queues a step on each lane. Ranks need not agree on hooks, so it chooses at random.
func (w *workload) pass() error {
	if rand.N(2) == 0 {
		return w.run(lanes.Count, withHooks...)
	}
	return w.run(lanes.Count, withoutHooks...)
}

// queue queues the passes of a round, with new inputs.
func (w *workload) queue(round uint64, pass func() error) (err error) {
	for i := range len(w.host) / w.stepBytes {
		copy(w.host[i*w.stepBytes:], w.input(round<<16+uint64(i), w.world.Rank()))
	}
	for at := 0; at < len(w.host) && err == nil; at += len(w.tensors) {
		host := w.host[at:][:len(w.tensors)]
		err = errors.Join(w.stream.Copy(w.tensors, host), pass(), w.stream.Copy(host, w.tensors))
	}
	return err
}

// finish waits for a round, and verifies each of its steps.
func (w *workload) finish(round uint64) (all []sets, err error) {
	err = w.buffer.Drain()
	for i := 0; i < len(w.host)/w.stepBytes && err == nil; i++ {
		var found sets
		found, err = w.verify(w.host[i*w.stepBytes:], round<<16+uint64(i), w.world.Rank())
		all = append(all, found)
	}
	return all, err
}
