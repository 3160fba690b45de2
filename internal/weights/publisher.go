package weights

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/progress"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/weights/rollout"
	"github.com/serry-project/serry/internal/weights/verified"
	"github.com/serry-project/serry/transfer"
)

const (
	maxRanks = 1 << 16
	// maxWriters is the largest number of goroutines that copy one tensor. Workers wait for that copy, and one core cannot saturate the
	// memory bus.
	maxWriters = 8
	// maxKept is the largest number of earlier versions that a trainer keeps for workers that are still fetching them.
	maxKept = 2
	// announceInterval is the time between two calls of a configured peer that does not answer.
	announceInterval = 500 * time.Millisecond
)

// Publisher is one rank of a trainer. It serves a staging copy of its slices, so that training can continue during an update. calls
// serializes its methods, and guards the fields below it.
type Publisher struct {
	*node

	calls     sync.Mutex
	pieces    *rollout.Pieces
	staging   *memory
	published *holding   // the last published version, even after it was withdrawn
	next      *holding   // the version being written; nil until its first slice is written
	written   []bool     // for each slice, whether next has it
	base      *memory    // holds the last version while the next is written; nil if their layouts differ
	kept      []*holding // earlier versions, each with memory of its own
}

// NewPublisher returns one rank of a trainer. All ranks together must have all tensors of each version. run may be empty (see
// rollout.Trainer).
func NewPublisher(cfg Config, list []rollout.Slice, rank, ranks int, run string) (p *Publisher, err error) {
	if rank < 0 || rank >= ranks || ranks > maxRanks {
		return nil, invalid("the trainer's rank is %d of %d: want 0 <= rank < ranks <= %d", rank, ranks, maxRanks)
	}
	p = &Publisher{}
	layout, err := newLayout(list)
	if err != nil {
		return nil, err
	}
	trainer := &rollout.Trainer{Started: uint64(time.Now().UnixNano()), Run: run, Rank: rank, Mates: make([]uint64, ranks)}
	if p.node, err = newNode(cfg, trainer); err != nil {
		return nil, err
	}
	if p.staging, err = allocate(cfg.Engine, layout); err != nil {
		return nil, err
	}
	p.pieces = cut(layout)
	p.survey(p.ctx, 0) // so that the other ranks know of this one before they publish again
	if ranks > 1 {
		p.spawn(p.announce)
	}
	return p, nil
}

// announce keeps calling the configured peers that do not answer. Workers find the other ranks through rank 0, which may start last.
func (p *Publisher) announce() {
	for {
		select {
		case <-time.After(announceInterval):
		case <-p.ctx.Done():
			return
		}
		p.mu.Lock()
		unmet := slices.ContainsFunc(p.Config.Peers, func(addr string) bool { return p.peers.silent[addr].err != nil })
		p.mu.Unlock()
		if unmet {
			p.survey(p.ctx, 0)
		}
	}
}

// Rebind sets which slices are tied in the next versions: those whose data has the same address. It does not read the data. If the ties
// change, the slices written so far are discarded.
func (p *Publisher) Rebind(data [][]byte) error {
	p.calls.Lock()
	defer p.calls.Unlock()
	if p.ctx.Err() != nil {
		return transfer.ErrClosed
	} else if len(data) != len(p.pieces.Slices) {
		return invalid("there are %d slices, but the trainer has %d", len(data), len(p.pieces.Slices))
	}
	addresses := make([]uint64, len(data))
	for i, b := range data {
		if len(b) > 0 {
			addresses[i] = gpu.Address(b)
		}
	}
	layout, err := p.pieces.Tie(addresses)
	if err == nil && layout.ID != p.pieces.ID {
		p.pieces, p.next = cut(layout), nil
	}
	return err
}

// Write copies one slice of the next version from host or GPU memory. The first Write withdraws the last version, which may be kept only
// for workers that are still fetching it. Writing a slice that is tied to another does nothing.
func (p *Publisher) Write(slice int, data []byte) error {
	p.calls.Lock()
	defer p.calls.Unlock()
	if p.ctx.Err() != nil {
		return transfer.ErrClosed
	} else if slice < 0 || slice >= len(p.pieces.Slices) {
		return invalid("there is no tensor %d", slice)
	}
	s := &p.pieces.Slices[slice]
	if err := checkSize(s, data); err != nil || p.pieces.Source(slice) != slice {
		return err
	}
	if err := p.beginNext(); err != nil {
		return err
	}
	hasBase, pieces, next := p.base != nil && !p.written[slice], p.pieces.Overlapping(slice, s.Box), atomic.Int64{}
	var group errgroup.Group
	for range min(len(pieces), runtime.GOMAXPROCS(0), maxWriters) {
		group.Go(func() (err error) {
			defer bug.Returned(&err)
			for i := next.Add(1); i <= int64(len(pieces)) && err == nil; i = next.Add(1) {
				err = p.writePiece(pieces[i-1], data, hasBase)
			}
			return err
		})
	}
	err := group.Wait()
	p.written[slice] = err == nil
	if err != nil {
		return fmt.Errorf("tensor %q: %w", s.Name, err)
	}
	return nil
}

// writePiece copies one piece from its slice's data into the staging copy, and records its checksum and its changed elements.
func (p *Publisher) writePiece(i int, data []byte, hasBase bool) error {
	buffer := scratch.Get().(*[verified.ChunkBytes]byte)
	defer scratch.Put(buffer)
	piece := &p.pieces.All[i]
	now, size := buffer[:piece.Bytes], p.pieces.Slices[piece.Slice].ElementBytes
	if err := move(now, data[piece.Offset:][:piece.Bytes]); err != nil {
		return err
	}
	p.next.changes[i] = nil
	if hasBase {
		if changes := rollout.Diff(p.base.piece(piece), now, size); !changes.Dense(size, piece.Bytes) {
			p.next.changes[i] = changes
		}
	}
	p.next.checksums[i] = verified.Sum(0, now)
	copy(p.staging.piece(piece), now)
	return nil
}

// beginNext prepares the staging copy for the next version. It reuses the last version's memory, unless a worker is still fetching that
// version and there is room for another copy.
func (p *Publisher) beginNext() (err error) {
	if p.next != nil {
		return nil
	}
	last := p.published
	if last != nil && (last.memory == nil || last.State != rollout.Current) { // an earlier call has already withdrawn or kept it
		last = nil
	}
	if len(p.kept) > 0 || last != nil && p.isFetched(last) {
		p.survey(p.ctx, 0)
	}
	spare := p.dropKept()
	p.base = nil
	if last != nil && last.LayoutID == p.pieces.ID {
		p.base = p.staging
	}
	if last != nil && p.isFetched(last) && len(p.kept) < maxKept {
		if spare == nil {
			spare, _ = allocate(p.Engine, p.pieces.Layout) // if this fails, the workers have to fetch the next version instead
		}
		if spare != nil {
			p.setState(last, rollout.Staged)
			p.kept, p.staging, spare, last = append(p.kept, last), spare, nil, nil
		}
	}
	spare.free()
	if last != nil {
		p.withdraw(last)
		last.changes = nil
	}
	if p.staging == nil || p.staging.layoutID != p.pieces.ID {
		p.staging.free()
		if p.staging, err = allocate(p.Engine, p.pieces.Layout); err != nil {
			return err
		}
	}
	p.next, p.written = newHolding(p.pieces, p.staging), make([]bool, len(p.pieces.Slices))
	for i := range p.written {
		p.written[i] = p.pieces.Source(i) != i
	}
	if p.base != nil {
		p.next.Base = p.published.Version.Number
	}
	return nil
}

// isFetched reports whether any worker was fetching h's version, according to its last status.
func (p *Publisher) isFetched(h *holding) bool {
	return slices.ContainsFunc(p.holders(), func(w rollout.Holder) bool { return w.State == rollout.Fetching && h.Version.Within(w.Version) })
}

// dropKept withdraws the earlier versions that no worker is fetching any more, and returns the memory of one of them, or nil.
func (p *Publisher) dropKept() (spare *memory) {
	var kept []*holding
	for _, h := range p.kept {
		if p.isFetched(h) {
			kept = append(kept, h)
			continue
		}
		spare.free()
		spare = h.memory
		p.withdraw(h)
	}
	p.kept = kept
	return spare
}

// Publish offers the written slices as a version, whose number must be higher than the last one. It does not wait for the workers.
func (p *Publisher) Publish(ctx context.Context, number uint64) error {
	p.calls.Lock()
	defer p.calls.Unlock()
	last := uint64(0)
	if p.published != nil {
		last = p.published.Version.Number
	}
	if p.ctx.Err() != nil {
		return transfer.ErrClosed
	} else if number <= last {
		return invalid("the version is %d: want more than %d", number, last)
	}
	if err := p.beginNext(); err != nil {
		return err
	}
	if i := slices.Index(p.written, false); i >= 0 {
		return invalid("version %d lacks the tensor %q: every version has all tensors", number, p.pieces.Slices[i].Name)
	}
	if p.hasSuccessors() {
		p.survey(ctx, 0) // find out whether the ranks that they would replace have ended
	}
	h := p.next
	for _, ready := range h.ready {
		close(ready)
	}
	p.published, p.next = h, nil
	p.offerPart(h, number)
	p.survey(ctx, 0) // so that the workers find a restarted trainer and its other ranks
	return nil
}

func (p *Publisher) hasSuccessors() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.trainer.Successors(p.peers.list()) != nil
}

// offerPart offers h as this rank's part of a version. It updates Trainer.Mates under the same lock, so that a peer sees both changes at
// once.
func (p *Publisher) offerPart(h *holding, number uint64) {
	digest := rollout.Digest(p.pieces.Layout, h.checksums)
	p.mu.Lock()
	defer p.mu.Unlock()
	t := p.trainer
	t.Publish(p.peers.list())
	h.Version = rollout.Version{Number: number, Started: t.Started, Parts: make([]rollout.Part, len(t.Mates))}
	h.Version.Parts[t.Rank] = rollout.Part{Session: t.Session, Digest: digest}
	h.State, h.vote, p.holdings = rollout.Current, h.Version.Vote(), append(p.holdings, h)
}

// Wait returns when no worker that answers is still fetching.
func (p *Publisher) Wait(ctx context.Context) error {
	line, began := progress.On(p.Progress), time.Now()
	defer line.Clear()
	for {
		p.survey(ctx, 0)
		busy := slices.DeleteFunc(p.holders(), func(h rollout.Holder) bool { return h.State != rollout.Fetching })
		if len(busy) == 0 {
			return nil
		} else if time.Since(began) > progressDelay {
			line.Say("serry: waiting for %s to fetch version %d", progress.Count(len(busy), "worker"), busy[0].Version.Number)
		}
		select {
		case <-time.After(100 * time.Millisecond):
		case <-p.ctx.Done():
			return transfer.ErrClosed
		case <-ctx.Done():
			return fmt.Errorf("%s is still fetching version %d: %w", busy[0].Addr, busy[0].Version.Number, ctx.Err())
		}
	}
}

// Close withdraws the version and frees the staging copy.
func (p *Publisher) Close() {
	p.cancel()
	p.calls.Lock()
	defer p.calls.Unlock()
	var kept []*memory
	for _, h := range p.kept {
		kept = append(kept, h.memory)
	}
	p.kept = nil
	p.close()
	p.staging.free()
	for _, m := range kept {
		m.free()
	}
}
