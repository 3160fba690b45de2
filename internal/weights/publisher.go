package weights

import (
	"context"
	"fmt"
	"log/slog"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/progress"
	"github.com/serry-project/serry/internal/weights/rollout"
	"github.com/serry-project/serry/internal/weights/verified"
	"github.com/serry-project/serry/transfer"
)

const (
	maxRanks = 1 << 16
	// maxWriters is the most goroutines that copy one tensor. Workers wait for that copy, and one core cannot fill the memory bus.
	maxWriters = 8
)

// Publisher is one rank of a trainer. It serves a staging copy of its slices, so training can go on during an update.
type Publisher struct {
	*node
	rank, ranks int

	calls     sync.Mutex
	pieces    *rollout.Pieces
	staging   *memory
	published *holding // the last one, also after it was withdrawn
	next      *holding // nil until a slice is written
	written   []bool   // by slice
}

// NewPublisher returns one of the ranks that together have all tensors of each version.
func NewPublisher(cfg Config, list []rollout.Slice, rank, ranks int) (p *Publisher, err error) {
	if rank < 0 || rank >= ranks || ranks > maxRanks {
		return nil, invalid("the trainer's rank is %d of %d: want 0 <= rank < ranks <= %d", rank, ranks, maxRanks)
	}
	p = &Publisher{rank: rank, ranks: ranks}
	layout, err := newLayout(list)
	if err != nil {
		return nil, err
	}
	if p.node, err = newNode(cfg); err != nil {
		return nil, err
	}
	if p.staging, err = allocate(cfg.Engine, layout); err != nil {
		return nil, err
	}
	p.pieces = cut(layout)
	return p, nil
}

// Write copies one slice of the next version from host or GPU memory. From then on only the workers have the last version.
func (p *Publisher) Write(slice int, data []byte) error {
	p.calls.Lock()
	defer p.calls.Unlock()
	if p.ctx.Err() != nil {
		return transfer.ErrClosed
	} else if slice < 0 || slice >= len(p.pieces.Slices) {
		return invalid("there is no tensor %d", slice)
	}
	s := &p.pieces.Slices[slice]
	if err := checkSize(s, data); err != nil {
		return err
	}
	p.beginNext()
	hasBase, pieces, next := p.published != nil && !p.written[slice], p.pieces.Overlapping(slice, s.Box), atomic.Int64{}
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

// writePiece copies one piece from the data of its slice, and notes its checksum and what has changed.
func (p *Publisher) writePiece(i int, data []byte, hasBase bool) error {
	buffer := scratch.Get().(*[verified.ChunkBytes]byte)
	defer scratch.Put(buffer)
	piece := &p.pieces.All[i]
	old, now, size := p.staging.piece(piece), buffer[:piece.Bytes], p.pieces.Slices[piece.Slice].ElementBytes
	if err := move(now, data[piece.Offset:][:piece.Bytes]); err != nil {
		return err
	}
	p.next.changes[i] = nil
	if hasBase {
		if changes := rollout.Diff(old, now, size); !changes.Dense(size, piece.Bytes) {
			p.next.changes[i] = changes
		}
	}
	p.next.checksums[i] = verified.Sum(0, now)
	copy(old, now)
	return nil
}

func (p *Publisher) beginNext() {
	if p.next != nil {
		return
	}
	p.next, p.written = newHolding(p.pieces, p.staging), make([]bool, len(p.pieces.Slices))
	if p.published != nil {
		p.withdraw(p.published)
		p.next.Base, p.published.changes = p.published.Version.Number, nil
	}
}

// Publish offers what was written as a version, whose number must be above the last one. It does not wait for the workers.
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
	p.beginNext()
	if i := slices.Index(p.written, false); i >= 0 {
		return invalid("version %d lacks the tensor %q: every version has all tensors", number, p.pieces.Slices[i].Name)
	}
	h := p.next
	h.Version, h.State = rollout.Version{Number: number, Parts: make([]uint64, p.ranks)}, rollout.Current
	h.Version.Parts[p.rank] = rollout.Digest(p.pieces.Layout, h.checksums)
	h.vote = h.Version.Vote()
	for _, ready := range h.ready {
		close(ready)
	}
	p.published, p.next = h, nil
	p.offer(h)
	p.survey(ctx, 0) // so that workers find a trainer that has restarted, and its other ranks
	holders := p.holders()
	if i := slices.IndexFunc(holders, func(h rollout.Holder) bool { return h.State == rollout.Current && h.Version.Number > number }); last == 0 && i >= 0 {
		slog.Warn("a peer has a later version of the weights, so workers fetch this one only if they name its number", "version", number,
			"peer", holders[i].Addr, "later", holders[i].Version.Number)
	}
	return nil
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
		} else if time.Since(began) > quiet {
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
	p.close()
	p.staging.free()
}
