package mover

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpucopy"
	"github.com/serry-project/serry/internal/transport/region"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/transfer"
)

const (
	maxWorkers    = 32
	maxChunkSpans = 512
	keptSpans     = 1 << 16 // Reset frees the slices of a batch that has grown beyond this many spans
)

// ErrLocalMemory means that a caller's buffer cannot be accessed.
var ErrLocalMemory = fmt.Errorf("a buffer is %w", region.ErrNotMapped)

// Span is a range of one replica of a stripe, and the local memory for it.
type Span struct {
	Target  *Target
	Piece   protocol.PieceID
	Key     transfer.Key
	Offset  uint64 // the offset within the memory segment, or within the piece on a disk
	Local   []byte
	Tag     int    // the caller's number for the stripe
	Sum     bool   // compute Checksum
	Compare bool   // for a disk: compare the range with the checksum that its owner has computed
	Patient bool   // giving up is costly, so bear more silence if the master still hears from the owner
	After   uint64 // the bytes of the stripe after this range; with a Check, the bytes of its later ranges

	// Checksum is this span's share of the stripe's CRC32C. The XOR over spans that cover a stripe exactly once is the stripe's CRC32C.
	Checksum uint32
	Err      error

	gpu      *gpu.Device // the GPU that holds Local, or nil
	overlaps bool        // Local overlaps that of another span in the same read
	unusable error       // set if Local is neither all host memory nor all on one GPU
}

// Batch is a list of spans that are moved together. Its zero value is an empty batch, and Reset makes it reusable.
type Batch struct {
	Spans []Span

	lanes    []lane
	order    []*Span // the spans, grouped by target
	requests []transfer.Request
	joined   []transfer.Request // room for what joinStaged makes of requests
	chunks   []chunk
	extents  []extent
	bytes    int
	locator  gpu.Locator
	gpu      *gpu.Device // the GPU of the first span that is on one
	staged   bool        // some span is on a GPU, or is unusable

	ctx     context.Context
	timeout time.Duration
	next    atomic.Int64 // the index of the next chunk that a worker takes
	workers sync.WaitGroup
	mu      sync.Mutex // guards lane.err
	overlap sync.Mutex // held while an overlapping span moves
}

// lane groups the spans that have the same target.
type lane struct {
	target     *Target
	start, end int   // its range in Batch.order
	err        error // makes the remaining chunks fail at once
}

// chunk is the range of Batch.order that one transfer moves. rank is its position within its lane.
type chunk struct{ lane, rank, start, end int }

// Reset empties the batch.
func (b *Batch) Reset() {
	if cap(b.Spans) > keptSpans {
		b.Spans, b.order, b.requests, b.joined, b.extents = nil, nil, nil, nil, nil
	}
	clear(b.Spans)
	clear(b.requests)
	clear(b.joined)
	b.joined = b.joined[:0]
	b.locator.Reset()
	b.Spans, b.requests, b.ctx, b.bytes, b.gpu, b.staged = b.Spans[:0], b.requests[:0], nil, 0, nil, false
}

// Add appends a span, in several parts if it is large.
func (b *Batch) Add(s Span) {
	if len(b.Spans) == 0 {
		gpu.Probe()
	}
	limit := s.Target.chunkBytes
	b.bytes += len(s.Local)
	s.gpu, s.unusable = b.locator.Locate(s.Local)
	if s.gpu != nil || s.unusable != nil {
		limit, b.gpu, b.staged = min(limit, gpucopy.BufferBytes), cmp.Or(b.gpu, s.gpu), true
	}
	for ; len(s.Local) > limit; s.Local, s.Offset = s.Local[limit:], s.Offset+uint64(limit) {
		part := s
		part.Local, part.After = s.Local[:limit], s.After+uint64(len(s.Local)-limit)
		b.Spans = append(b.Spans, part)
	}
	b.Spans = append(b.Spans, s)
}

// Run moves all spans, and sets the Checksum and Err of each. A chunk fails if its target is silent for timeout, or longer with Span.Patient.
func (b *Batch) Run(ctx context.Context, op transfer.Op, timeout time.Duration) {
	b.ctx, b.timeout = ctx, timeout
	if b.gpu != nil {
		if err := b.awaitStream(); err != nil {
			for i := range b.Spans {
				b.Spans[i].Err = localError(err)
			}
			return
		}
	}
	if op == transfer.Read && len(b.Spans) > 1 {
		b.markOverlaps()
	}
	b.sortByTarget()
	workers := b.cut(op)
	b.next.Store(0)
	for range min(workers, len(b.chunks), maxWorkers) - 1 {
		b.workers.Add(1)
		go b.help()
	}
	b.work()
	b.workers.Wait()
}

func (b *Batch) sortByTarget() {
	b.lanes = b.lanes[:0]
	last := 0
	laneOf := func(t *Target) *lane {
		if last >= len(b.lanes) || b.lanes[last].target != t {
			last = slices.IndexFunc(b.lanes, func(l lane) bool { return l.target == t })
			if last < 0 {
				last, b.lanes = len(b.lanes), append(b.lanes, lane{target: t})
			}
		}
		return &b.lanes[last]
	}
	for i := range b.Spans {
		laneOf(b.Spans[i].Target).end++
	}
	at := 0
	for i := range b.lanes {
		l := &b.lanes[i]
		l.start, l.end, at = at, at, at+l.end
	}
	b.order = slices.Grow(b.order[:0], at)[:at]
	for i := range b.Spans {
		l := laneOf(b.Spans[i].Target)
		b.order[l.end] = &b.Spans[i]
		l.end++
	}
}

// cut builds the requests and groups them into chunks, which it interleaves across the targets. It returns how many chunks can move at
// once.
func (b *Batch) cut(op transfer.Op) (workers int) {
	b.requests, b.chunks = b.requests[:0], b.chunks[:0]
	for n, l := range b.lanes {
		c, bytes, limit := chunk{lane: n, start: l.start}, 0, l.target.chunkBytes
		if b.staged {
			limit = min(limit, gpucopy.BufferBytes)
		}
		for i := l.start; i < l.end; i++ {
			s := b.order[i]
			full := bytes+len(s.Local) > limit || i-c.start == maxChunkSpans
			if i > c.start && (full || s.overlaps || b.order[i-1].overlaps || l.target.Disk && !follows(b.order[i-1], s)) {
				c.end = i
				b.chunks, c, bytes = append(b.chunks, c), chunk{lane: n, rank: c.rank + 1, start: i}, 0
			}
			b.requests, bytes = append(b.requests, transfer.Request{Op: op, Key: s.Key, Offset: s.Offset, Local: s.Local}), bytes+len(s.Local)
		}
		c.end = l.end
		b.chunks = append(b.chunks, c)
		if l.target.own != nil && !b.staged {
			workers += min(l.target.workers, max(b.bytes/workerBytes, 1))
		} else {
			workers += l.target.workers
		}
	}
	if b.staged {
		b.joined = slices.Grow(b.joined[:0], len(b.requests))[:len(b.requests)]
	}
	if len(b.lanes) > 1 {
		slices.SortFunc(b.chunks, func(x, y chunk) int { return cmp.Compare(x.rank, y.rank) })
	}
	return workers
}

// follows reports whether a span continues another in the same stripe.
func follows(before, s *Span) bool {
	return before.Tag == s.Tag && before.After == uint64(len(s.Local))+s.After
}

func (b *Batch) help() {
	defer bug.Caught()
	defer b.workers.Done()
	b.work()
}

func (b *Batch) work() {
	for i := int(b.next.Add(1)) - 1; i < len(b.chunks); i = int(b.next.Add(1)) - 1 {
		c := b.chunks[i]
		if err := b.tryMove(c); err != nil {
			for _, s := range b.order[c.start:c.end] {
				s.Err = err
			}
		}
	}
}

// tryMove moves a chunk, and returns an error instead of crashing if memory is unmapped meanwhile.
func (b *Batch) tryMove(c chunk) (err error) {
	defer region.CatchFault(debug.SetPanicOnFault(true), &err)
	b.move(c)
	return nil
}

func (b *Batch) move(c chunk) {
	l, spans := &b.lanes[c.lane], b.order[c.start:c.end]
	if spans[0].overlaps { // an overlapping span is always alone in its chunk
		b.overlap.Lock()
		defer b.overlap.Unlock()
	}
	b.mu.Lock()
	err := cmp.Or(l.err, b.ctx.Err())
	b.mu.Unlock()
	var staging stage
	defer gpucopy.Release(&staging.buffer)
	perSpan := b.requests[c.start:c.end]
	requests, badBuffer := perSpan, false
	if err == nil && b.staged {
		err = staging.enter(spans, perSpan)
		badBuffer = err != nil
	}
	if err == nil && b.staged {
		requests = joinStaged(b.joined[c.start:c.start], spans, perSpan)
	}
	if err == nil && !accessible(requests) {
		err, badBuffer = ErrLocalMemory, true
	}
	if err == nil && l.target.own != nil && !b.staged && b.copyOwn(l.target.own, spans, requests) {
		return
	}
	if err == nil {
		err = l.target.move(b.ctx, spans, requests, b.timeout)
		badBuffer = errors.Is(err, transfer.ErrRange) && !l.target.Disk
	}
	if err == nil && b.staged {
		err = staging.leave(spans, perSpan)
	}
	switch {
	case err == nil:
		sum(spans, func(i int, crc uint32) uint32 {
			if spans[i].Sum {
				crc = wire.Checksum(crc, perSpan[i].Local)
			}
			return crc
		})
		return
	case badBuffer && len(spans) > 1: // one bad buffer must not fail the others
		for i := c.start; i < c.end; i++ {
			b.move(chunk{lane: c.lane, start: i, end: i + 1})
		}
		return
	case errors.Is(err, transfer.ErrRange) && !accessible(requests):
		err = ErrLocalMemory
	case Unreachable(err), errors.Is(err, transfer.ErrTimeout):
		b.mu.Lock()
		l.err = err
		b.mu.Unlock()
	}
	for _, s := range spans {
		s.Err = err
	}
}

// sum computes one CRC for each run of contiguous spans, and stores it in the run's last span. It calls add for every span to extend the
// running CRC with that span's bytes.
func sum(spans []*Span, add func(i int, crc uint32) uint32) {
	crc := uint32(0)
	for i, s := range spans {
		crc = add(i, crc)
		if !s.Sum {
			crc = 0
		} else if i+1 == len(spans) || !follows(s, spans[i+1]) || !spans[i+1].Sum {
			s.Checksum, crc = shift(crc, s.After), 0
		}
	}
}
