// Package owner serves the memory and the disk that a client contributes. It remembers which pieces they hold, so that a new master
// can rebuild its index, and carries out the master's commands.
package owner

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/bug"
	"github.com/serry-project/serry/internal/endpoint"
	"github.com/serry-project/serry/store/internal/disk"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/session"
	"github.com/serry-project/serry/transfer"
)

var errClosed = fmt.Errorf("%w: the client was closed", protocol.ErrUnavailable)

// Config describes the client.
type Config struct {
	Engine  *transfer.Engine
	Channel *endpoint.Channel
	Name    string
	Log     *slog.Logger
}

// Owner has the segments of one client. It is safe for concurrent use.
type Owner struct {
	cfg     Config
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup
	needed  chan struct{} // there has been a segment
	once    sync.Once

	staging  staging
	disk     atomic.Pointer[Segment]
	attached atomic.Pointer[attachment]
	progress atomic.Uint64 // counts reported pieces

	mu       sync.Mutex // guards the segments; it is held while commands run
	segments []*Segment
}

// New returns an owner without segments.
func New(cfg Config) *Owner {
	o := &Owner{cfg: cfg, needed: make(chan struct{})}
	o.ctx, o.cancel = context.WithCancel(context.Background())
	o.staging.init(cfg.Engine)
	cfg.Channel.Handle(protocol.MethodStage, o.serveStage)
	cfg.Channel.Handle(protocol.MethodUnstage, o.serveUnstage)
	return o
}

// Start mounts the segments with every master that the link finds.
func (o *Owner) Start(link *session.Link) {
	o.running.Go(func() {
		defer bug.Caught()
		select {
		case <-o.needed:
		case <-o.ctx.Done():
		}
		for o.ctx.Err() == nil {
			if s, err := link.Session(o.ctx, time.Now().Add(time.Minute)); err == nil {
				err = o.attach(s)
				o.cfg.Log.Debug("the connection for the store's segments has ended", "reason", err)
			}
			select {
			case <-time.After(20 * time.Millisecond):
			case <-o.ctx.Done():
			}
		}
	})
}

// AddMemory adds a segment of at most protocol.MaxSegment bytes.
func (o *Owner) AddMemory(memory []byte) (*Segment, error) {
	s := newSegment(protocol.NewID())
	s.memory, s.pieces = memory, map[protocol.PieceID][]byte{}
	if err := s.register(o.cfg.Engine); err != nil {
		return nil, fmt.Errorf("%w: %w", protocol.ErrInvalid, err)
	}
	s.prefault(0)
	return s, o.add(s)
}

// AddDisk adds the owner's one disk, and closes it with the segment.
func (o *Owner) AddDisk(volume *disk.Volume, dir string) (*Segment, error) {
	s := newSegment(volume.ID())
	s.volume, s.dir, s.pool = volume, dir, volume.Pool()
	if s.pool != (protocol.ID{}) {
		s.revision = volume.Revision()
	}
	o.disk.Store(s)
	return s, o.add(s)
}

func (o *Owner) add(s *Segment) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.ctx.Err() != nil {
		_ = s.release(o.cfg.Engine)
		return errClosed
	}
	o.segments = append(o.segments, s)
	o.once.Do(func() { close(o.needed) })
	if a := o.attached.Load(); a != nil {
		a.mount(s)
		a.out.Flush()
	}
	return nil
}

// AwaitMount waits until a master uses the segment. It waits beyond the deadline while pieces are being reported.
func (o *Owner) AwaitMount(ctx context.Context, deadline time.Time, s *Segment) error {
	for {
		before := o.progress.Load()
		select {
		case <-s.mounted:
			return s.problem
		case <-o.ctx.Done():
			return errClosed
		case <-ctx.Done():
			return fmt.Errorf("%w: it has not accepted the segment: %w", protocol.ErrUnavailable, ctx.Err())
		case <-time.After(max(time.Until(deadline), time.Second)):
			if o.progress.Load() == before {
				return fmt.Errorf("%w: it has not accepted the segment in time; see its log", protocol.ErrUnavailable)
			}
		}
	}
}

// Remove withdraws segments. When it returns, nothing touches their memory, and a master that answers has forgotten their replicas.
func (o *Owner) Remove(segments ...*Segment) (err error) {
	var answered chan struct{}
	o.mu.Lock()
	for _, s := range segments {
		err = errors.Join(err, o.remove(s))
	}
	if a := o.attached.Load(); a != nil && len(a.unmounts) > 0 {
		answered = a.unmounts[len(a.unmounts)-1]
	}
	o.mu.Unlock()
	if answered != nil {
		select {
		case <-answered:
		case <-time.After(lingerTime):
		}
	}
	return err
}

func (o *Owner) remove(s *Segment) error {
	i := slices.Index(o.segments, s)
	if i < 0 {
		return nil
	}
	o.segments = slices.Delete(o.segments, i, i+1)
	if a := o.attached.Load(); a != nil {
		a.fetches.stop(s)
		a.send(protocol.Message{Op: protocol.Unmount, Segment: s.ID()})
		a.unmounts = append(a.unmounts, make(chan struct{}))
		a.out.Flush()
	}
	return s.release(o.cfg.Engine)
}

// fail withdraws a segment that cannot be used. o.mu is held.
func (o *Owner) fail(s *Segment, err error) {
	if !s.finishMount(err) {
		o.cfg.Log.Error("withdrawing a segment from the store", "name", o.cfg.Name, "reason", err)
	}
	_ = o.remove(s)
}

// Close withdraws all segments.
func (o *Owner) Close() (err error) {
	o.cancel() // leaves the attachment a moment for what follows
	o.mu.Lock()
	segments := slices.Clone(o.segments)
	o.mu.Unlock()
	err = o.Remove(segments...)
	if a := o.attached.Load(); a != nil {
		_ = a.conn.Close()
	}
	o.running.Wait()
	o.staging.close()
	return err
}
