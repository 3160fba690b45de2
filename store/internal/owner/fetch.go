package owner

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/internal/disk"
	"github.com/serry-project/serry/store/internal/mover"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/transfer"
)

const (
	// fetchPatience is how long a source may be silent before another is tried.
	fetchPatience = 3 * time.Second
	// Fetches into memory that arrive together form one batch, up to these limits.
	batchPieces = 256
	batchBytes  = 4 << 20
	// batchCancelDelay is how long the drop of one piece waits for its batch to finish, before it cancels the whole batch.
	batchCancelDelay = 50 * time.Millisecond
)

// fetches copy pieces into an owner's segments, in the background. The master limits how many run at once.
type fetches struct {
	attachment *attachment
	next       *batch // the batch that has not been launched yet; guarded by the tier's lock, and nil when that is released

	mu      sync.Mutex
	running map[fetchKey]*batch
	warned  time.Time
}

// fetchKey identifies a running fetch.
type fetchKey struct {
	segment *Segment
	piece   protocol.PieceID
}

// batch is a group of fetches into one segment that share a goroutine and their transfers. A batch for a disk has a single piece.
type batch struct {
	target  *Segment
	fetches []fetch
	bytes   uint64
	mayLand bool // a read has failed, and may still write to its buffer
	cancel  context.CancelFunc
	done    chan struct{}
}

// fetch is the copy of one piece from another segment.
type fetch struct {
	piece   protocol.Piece
	sources []protocol.Location // the replicas that have not been tried yet
	into    []byte
	err     error // nil once the piece has been read and verified
}

var errNoSource = errors.New("no replica can be read")

func (x *fetches) init(a *attachment) { x.attachment, x.running = a, map[fetchKey]*batch{} }

// add queues a Fetch. The caller must call launch before it releases the tier's lock.
func (x *fetches) add(target *Segment, m *protocol.Message) {
	if b := x.next; b != nil && (b.target != target || target.volume != nil || len(b.fetches) == batchPieces || b.bytes+m.Piece.Bytes() > batchBytes) {
		x.launch()
	}
	if x.next == nil {
		x.next = &batch{target: target, done: make(chan struct{})}
	}
	f := fetch{piece: m.Piece, sources: m.Sources, err: errNoSource}
	f.piece.Key, f.piece.Tenant = bytes.Clone(m.Piece.Key), bytes.Clone(m.Piece.Tenant)
	x.next.fetches, x.next.bytes = append(x.next.fetches, f), x.next.bytes+f.piece.Bytes()
}

// launch begins the queued fetches. The tier's lock is held.
func (x *fetches) launch() {
	b := x.next
	if b == nil {
		return
	}
	ctx, cancel := context.WithCancel(x.attachment.owner.ctx)
	x.next, b.cancel = nil, cancel
	x.mu.Lock()
	for i := range b.fetches {
		x.running[fetchKey{b.target, b.fetches[i].piece.PieceID}] = b
	}
	x.mu.Unlock()
	go func() {
		defer bug.Caught()
		defer close(b.done)
		defer cancel()
		x.finish(ctx, b, b.target.use(func() error { return x.copy(ctx, b) }))
	}()
}

// finish sends the master the result of each fetch in a batch. If failure is not nil, it is the result of all of them.
func (x *fetches) finish(ctx context.Context, b *batch, failure error) {
	a := x.attachment
	defer a.out.Flush()
	x.mu.Lock()
	defer x.mu.Unlock()
	for i := range b.fetches {
		f := &b.fetches[i]
		err := cmp.Or(failure, f.err)
		delete(x.running, fetchKey{b.target, f.piece.PieceID})
		if err != nil && ctx.Err() == nil && !errors.Is(err, disk.ErrIO) && time.Since(x.warned) > time.Minute {
			x.warned = time.Now()
			a.owner.cfg.Log.Warn("cannot copy an object into a segment of the store", "disk", b.target.dir, "reason", err)
		}
		a.send(protocol.Message{Op: protocol.Fetched, Segment: b.target.ID(), Piece: f.piece, Status: protocol.StatusOf(err)})
	}
}

// cancel stops the fetch of a piece into a segment, if there is one. It returns once the fetch has ended and its result has been reported.
func (x *fetches) cancel(s *Segment, id protocol.PieceID) {
	x.mu.Lock()
	b := x.running[fetchKey{s, id}]
	x.mu.Unlock()
	if b == nil {
		return
	}
	if len(b.fetches) > 1 {
		select {
		case <-b.done:
		case <-time.After(batchCancelDelay):
		}
	}
	b.cancel()
	<-b.done
}

// stop cancels all fetches into s, or into any segment if s is nil, and waits for them.
func (x *fetches) stop(s *Segment) {
	var stopped []*batch
	x.mu.Lock()
	for key, b := range x.running {
		if s == nil || key.segment == s {
			b.cancel()
			stopped = append(stopped, b)
		}
	}
	x.mu.Unlock()
	for _, b := range stopped {
		<-b.done
	}
}

// buffers pools the buffers from which disks are written. A disk never writes straight from a segment, because that memory could not be
// withdrawn while the disk hangs.
var buffers = sync.Pool{New: func() any { return new([]byte) }}

func (x *fetches) copy(ctx context.Context, b *batch) error {
	if b.target.volume != nil {
		return x.copyToDisk(ctx, b)
	}
	for i := range b.fetches {
		f := &b.fetches[i]
		f.into = b.target.bytesOf(&f.piece)
		if f.into == nil {
			return protocol.ErrInvalid
		}
	}
	x.read(ctx, b)
	var scratch codec.Encoder
	for i := range b.fetches {
		if f := &b.fetches[i]; f.err == nil { // record the piece first: after the report, the master may drop the source and crash
			b.target.add(&f.piece, &scratch)
		}
	}
	return nil
}

func (x *fetches) copyToDisk(ctx context.Context, b *batch) error {
	f, s, buffer := &b.fetches[0], b.target, buffers.Get().(*[]byte)
	if uint64(cap(*buffer)) < f.piece.Bytes() {
		*buffer = make([]byte, f.piece.Bytes())
	}
	f.into = (*buffer)[:f.piece.Bytes()]
	x.read(ctx, b)
	if f.err == nil {
		f.err = s.calls.watch(func() error { return s.volume.Put(f.piece, f.into) })
		x.attachment.owner.health.noteWrite(s.dir, f.err)
	}
	if !b.mayLand {
		buffers.Put(buffer)
	}
	return nil
}

// spanBatches saves the allocations of a mover.Batch for each fetch.
var spanBatches = sync.Pool{New: func() any { return new(mover.Batch) }}

// read gets each piece from the nearest source that has it intact. Each pass tries one more source of the pieces that are missing.
func (x *fetches) read(ctx context.Context, b *batch) {
	spans, targets := spanBatches.Get().(*mover.Batch), map[uint32]*mover.Target{}
	defer spanBatches.Put(spans)
	for {
		spans.Reset()
		for i := range b.fetches {
			if f := &b.fetches[i]; f.err != nil {
				if t, at := x.nextSource(ctx, f, targets); t != nil {
					spans.Add(mover.Span{Target: t, Piece: f.piece.PieceID, Key: at.Key, Offset: at.Offset, Local: f.into, Sum: true, Tag: i})
				}
			}
		}
		if len(spans.Spans) == 0 {
			return
		}
		spans.Run(ctx, transfer.Read, fetchPatience)
		b.check(spans.Spans)
	}
}

// nextSource removes and returns the nearest source that a fetch has not tried, or nil. targets caches the segments that were looked up.
func (x *fetches) nextSource(ctx context.Context, f *fetch, targets map[uint32]*mover.Target) (nearest *mover.Target, at protocol.Location) {
	chosen := 0
	for i, source := range f.sources {
		t, asked := targets[source.Segment]
		if !asked {
			t, _ = x.attachment.session.Target(ctx, time.Now().Add(fetchPatience), source.Segment)
			targets[source.Segment] = t
		}
		if t != nil && (nearest == nil || t.Distance() < nearest.Distance()) {
			nearest, at, chosen = t, source, i
		}
	}
	if nearest != nil {
		f.sources = slices.Delete(f.sources, chosen, chosen+1)
	}
	return nearest, at
}

// check sets the err of each fetch from the errors and checksums of its spans. The spans of one piece must be adjacent.
func (b *batch) check(spans []mover.Span) {
	for i := 0; i < len(spans); {
		tag, checksum := spans[i].Tag, uint32(0)
		var problem error
		for ; i < len(spans) && spans[i].Tag == tag; i++ {
			checksum, problem = checksum^spans[i].Checksum, cmp.Or(problem, spans[i].Err)
		}
		f := &b.fetches[tag]
		f.err, b.mayLand = problem, b.mayLand || problem != nil
		if problem == nil && checksum != f.piece.Checksum {
			f.err = protocol.ErrCorrupt
		}
	}
}
