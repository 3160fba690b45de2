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
	"github.com/serry-project/serry/store/internal/mover"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/transfer"
)

// fetchPatience is how long a chunk of a fetch may take before another source is tried.
const fetchPatience = 3 * time.Second

// fetches copy pieces into an owner's segments, in the background. The master limits how many run at once.
type fetches struct {
	attachment *attachment

	mu      sync.Mutex
	running map[fetchKey]*fetch
	warned  time.Time
}

type fetchKey struct {
	segment *Segment
	piece   protocol.PieceID
}

type fetch struct {
	target  *Segment
	piece   protocol.Piece
	sources []protocol.Location
	mayLand bool // a read has failed, and may still write to its buffer
	cancel  context.CancelFunc
	done    chan struct{}
}

func (x *fetches) init(a *attachment) { x.attachment, x.running = a, map[fetchKey]*fetch{} }

// start begins a Fetch. The tier's lock is held.
func (x *fetches) start(target *Segment, m *protocol.Message) {
	f := &fetch{target: target, piece: m.Piece, sources: m.Sources, done: make(chan struct{})}
	f.piece.Key, f.piece.Tenant = bytes.Clone(m.Piece.Key), bytes.Clone(m.Piece.Tenant)
	ctx, cancel := context.WithCancel(x.attachment.owner.ctx)
	f.cancel = cancel
	key := fetchKey{target, f.piece.PieceID}
	x.mu.Lock()
	x.running[key] = f
	x.mu.Unlock()
	go func() {
		defer bug.Caught()
		defer close(f.done)
		defer cancel()
		err := target.use(func() error { return x.copy(ctx, f) })
		x.mu.Lock()
		defer x.mu.Unlock()
		delete(x.running, key)
		if err != nil && ctx.Err() == nil && time.Since(x.warned) > time.Minute {
			x.warned = time.Now()
			x.attachment.owner.cfg.Log.Warn("cannot copy an object into a segment of the store", "disk", target.dir, "reason", err)
		}
		x.attachment.send(protocol.Message{Op: protocol.Fetched, Segment: target.ID(), Piece: f.piece, Status: protocol.StatusOf(err)})
		x.attachment.out.Flush()
	}()
}

// cancel returns when a piece is no longer being copied into a segment, and the master has been told the outcome.
func (x *fetches) cancel(s *Segment, id protocol.PieceID) {
	x.mu.Lock()
	f := x.running[fetchKey{s, id}]
	x.mu.Unlock()
	if f != nil {
		f.cancel()
		<-f.done
	}
}

// stop is cancel for all fetches into a segment, or with nil into any.
func (x *fetches) stop(s *Segment) {
	var stopped []*fetch
	x.mu.Lock()
	for key, f := range x.running {
		if s == nil || key.segment == s {
			f.cancel()
			stopped = append(stopped, f)
		}
	}
	x.mu.Unlock()
	for _, f := range stopped {
		<-f.done
	}
}

// buffers has those from which disks are written. A disk never writes straight from a segment, because that memory could not be
// withdrawn while the disk hangs.
var buffers = sync.Pool{New: func() any { return new([]byte) }}

func (x *fetches) copy(ctx context.Context, f *fetch) error {
	if f.target.volume == nil {
		into := f.target.bytesOf(&f.piece)
		if into == nil {
			return protocol.ErrInvalid
		}
		err := x.read(ctx, f, into)
		if err == nil { // once the master hears of the copy, it may drop the source and stop
			f.target.add(&f.piece, new(codec.Encoder))
		}
		return err
	}
	buffer := buffers.Get().(*[]byte)
	if uint64(cap(*buffer)) < f.piece.Bytes() {
		*buffer = make([]byte, f.piece.Bytes())
	}
	data := (*buffer)[:f.piece.Bytes()]
	err := x.read(ctx, f, data)
	if err == nil {
		err = f.target.calls.watch(func() error { return f.target.volume.Put(f.piece, data) })
	}
	if !f.mayLand {
		buffers.Put(buffer)
	}
	return err
}

// read gets the piece from the nearest source that has it intact.
func (x *fetches) read(ctx context.Context, f *fetch, into []byte) error {
	var spans []mover.Span
	problem := errors.New("no replica can be read")
	for _, at := range f.sources {
		if t, err := x.attachment.session.Target(ctx, time.Now().Add(fetchPatience), at.Segment); err == nil {
			spans = append(spans, mover.Span{Target: t, Piece: f.piece.PieceID, Key: at.Key, Offset: at.Offset, Local: into, Sum: true})
		}
	}
	slices.SortStableFunc(spans, func(a, b mover.Span) int { return cmp.Compare(a.Target.Distance(), b.Target.Distance()) })
	for _, span := range spans {
		var batch mover.Batch
		batch.Add(span)
		batch.Run(ctx, transfer.Read, fetchPatience)
		var checksum uint32
		problem = nil
		for _, s := range batch.Spans {
			checksum, problem = checksum^s.Checksum, cmp.Or(problem, s.Err)
			f.mayLand = f.mayLand || s.Err != nil
		}
		if problem == nil && checksum == f.piece.Checksum {
			return nil
		}
		problem = cmp.Or(problem, protocol.ErrCorrupt)
	}
	return problem
}
