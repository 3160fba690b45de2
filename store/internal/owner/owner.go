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

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store/internal/disk"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/session"
	"github.com/serry-project/serry/transfer"
)

// diskTime is how long the withdrawal of a disk waits for one that hangs.
const diskTime = 20 * time.Second

var errClosed = fmt.Errorf("%w: the client was closed", protocol.ErrUnavailable)

// Config describes the client.
type Config struct {
	Engine  *transfer.Engine
	Channel *peernet.Channel
	Name    string
	Log     *slog.Logger
}

// Owner has the segments of one client. It is safe for concurrent use.
type Owner struct {
	cfg     Config
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup

	memory, disk tier
	staging      staging
	sums         blockSums
	volume       atomic.Pointer[Segment] // of the disk
}

// New returns an owner without segments.
func New(cfg Config) *Owner {
	o := &Owner{cfg: cfg}
	o.memory.init(o)
	o.disk.init(o)
	o.ctx, o.cancel = context.WithCancel(context.Background())
	o.staging.init(cfg.Engine)
	cfg.Channel.Handle(protocol.MethodStage, o.serveStage)
	cfg.Channel.Handle(protocol.MethodUnstage, o.serveUnstage)
	cfg.Channel.Handle(protocol.MethodCheck, o.serveCheck)
	return o
}

// Start mounts the segments with every master that the link finds.
func (o *Owner) Start(link *session.Link) {
	for _, t := range []*tier{&o.memory, &o.disk} {
		o.running.Go(func() {
			defer bug.Caught()
			t.run(link)
		})
	}
}

// AddMemory adds a segment of at most protocol.MaxSegment bytes.
func (o *Owner) AddMemory(memory []byte) (*Segment, error) {
	s := newSegment(protocol.NewID())
	s.memory, s.pieces = memory, map[protocol.PieceID][]byte{}
	if err := s.register(o.cfg.Engine); err != nil {
		return nil, fmt.Errorf("%w: %w", protocol.ErrInvalid, err)
	}
	s.prefault(0)
	return s, o.memory.add(s)
}

// AddDisk adds the owner's one disk, and closes it with the segment.
func (o *Owner) AddDisk(volume *disk.Volume, dir string) (*Segment, error) {
	s := newSegment(volume.ID())
	s.volume, s.dir, s.pool = volume, dir, volume.Pool()
	if s.pool != (protocol.ID{}) {
		s.revision = volume.Revision()
	}
	o.volume.Store(s)
	return s, o.disk.add(s)
}

// AwaitMount waits until a master uses the segment. It waits beyond the deadline while pieces are being reported.
func (o *Owner) AwaitMount(ctx context.Context, deadline time.Time, s *Segment) error {
	for {
		before := s.tier.progress.Load()
		select {
		case <-s.mounted:
			return s.problem
		case <-o.ctx.Done():
			return errClosed
		case <-ctx.Done():
			return fmt.Errorf("%w: it has not accepted the segment: %w", protocol.ErrUnavailable, ctx.Err())
		case <-time.After(max(time.Until(deadline), time.Second)):
			if s.tier.progress.Load() == before {
				return fmt.Errorf("%w: it has not accepted the segment in time; see its log", protocol.ErrUnavailable)
			}
		}
	}
}

// Remove withdraws segments. When it returns, nothing touches their memory, and a master that answers has forgotten their replicas.
func (o *Owner) Remove(segments ...*Segment) error {
	chosen := func(s *Segment) bool { return slices.Contains(segments, s) }
	err := o.memory.withdraw(chosen)
	if chosen(o.volume.Load()) {
		err = errors.Join(err, o.awaitDisk(func() error { return o.disk.withdraw(chosen) }))
	}
	return err
}

// Close withdraws all segments.
func (o *Owner) Close() error {
	o.cancel() // leaves the attachments a moment for what follows
	err := o.memory.close()
	return errors.Join(err, o.awaitDisk(func() error {
		err := o.disk.close()
		o.running.Wait()
		o.staging.close()
		return err
	}))
}

// awaitDisk runs fn, and leaves it to finish in the background if the disk hangs. A disk touches only the owner's own buffers.
func (o *Owner) awaitDisk(fn func() error) error {
	done := make(chan error, 1)
	go func() {
		defer bug.Caught()
		done <- fn()
	}()
	var timeout <-chan time.Time
	s := o.volume.Load()
	if s != nil {
		timeout = time.After(diskTime)
	}
	select {
	case err := <-done:
		return err
	case <-timeout:
		return fmt.Errorf("the disk %s has not answered for %v; it stays locked until it does", s.dir, diskTime)
	}
}
