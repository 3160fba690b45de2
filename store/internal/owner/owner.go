// Package owner serves the memory and the disks that a client contributes. It remembers which pieces they hold, so that a new master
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

// Owner serves the segments of one client. It is safe for concurrent use.
type Owner struct {
	cfg    Config
	ctx    context.Context
	cancel context.CancelFunc

	link    *session.Link
	memory  tier
	staging staging
	sums    blockSums
	health  health

	pinsAdded atomic.Int64 // the hard-pinned pieces that the memory has been given

	// memory.mu guards these.
	pinsLost    int // the hard pins that Close has found unsaved
	pinsInDoubt int // those that Save has written, and that the next master may drop

	mu    sync.Mutex // guards disks; never held during I/O
	disks []*Segment // each has a tier of its own
}

// New returns an owner without segments.
func New(cfg Config) *Owner {
	o := &Owner{cfg: cfg}
	o.ctx, o.cancel = context.WithCancel(context.Background())
	o.memory.init(o)
	o.health.owner, o.health.byPath = o, map[string]*diskHealth{}
	o.staging.init(cfg.Engine)
	cfg.Channel.Handle(protocol.MethodStage, o.serveStage)
	cfg.Channel.Handle(protocol.MethodUnstage, o.serveUnstage)
	cfg.Channel.Handle(protocol.MethodKeep, o.serveKeep)
	cfg.Channel.Handle(protocol.MethodCheck, o.serveCheck)
	return o
}

// Start begins to mount the segments with every master that the link connects to. Call it before AddDisk.
func (o *Owner) Start(link *session.Link) {
	o.link = link
	o.memory.start()
}

// AddMemory adds a segment of at most protocol.MaxSegment bytes.
func (o *Owner) AddMemory(memory []byte) (*Segment, error) {
	s := newSegment(protocol.NewID())
	s.memory = memory
	if err := s.register(o.cfg.Engine); err != nil {
		return nil, fmt.Errorf("%w: %w", protocol.ErrInvalid, err)
	}
	s.prefault(0)
	return s, o.memory.add(s)
}

// AddDisk adds a disk as a segment. The volume is closed when the segment is withdrawn.
func (o *Owner) AddDisk(volume *disk.Volume, dir string) (*Segment, error) {
	s := newSegment(volume.ID())
	s.volume, s.dir, s.pool = volume, dir, volume.Pool()
	if s.pool != (protocol.ID{}) {
		s.revision = volume.Revision()
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	t := &tier{disk: s}
	t.init(o)
	if err := t.add(s); err != nil {
		return nil, err
	}
	o.disks = append(o.disks, s)
	t.start()
	return s, nil
}

// findDisk returns the disk with an ID, or nil.
func (o *Owner) findDisk(id protocol.ID) *Segment {
	o.mu.Lock()
	defer o.mu.Unlock()
	if i := slices.IndexFunc(o.disks, func(s *Segment) bool { return s.ID() == id }); i >= 0 {
		return o.disks[i]
	}
	return nil
}

// AwaitMount waits until a master has put the segment to use. It waits beyond the deadline as long as pieces are still being reported.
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
	return errors.Join(o.memory.withdraw(chosen), o.closeDisks(chosen))
}

// Close withdraws all segments.
func (o *Owner) Close() error {
	o.cancel() // the connections stay open for lingerTime, which is enough for the Unmounts below
	err := errors.Join(o.withdrawMemory(), o.closeDisks(func(*Segment) bool { return true }))
	if o.link != nil {
		<-o.memory.done
	}
	o.staging.close()
	return err
}

// closeDisks withdraws the chosen disks, all at once. It leaves one that hangs to finish in the background, which is safe because a disk
// touches only the owner's own buffers.
func (o *Owner) closeDisks(chosen func(*Segment) bool) (err error) {
	closing := map[*Segment]chan error{}
	o.mu.Lock()
	for _, s := range o.disks {
		if chosen(s) {
			done := make(chan error, 1)
			closing[s] = done
			go func() {
				defer bug.Caught()
				err := s.tier.close(func(*Segment) {})
				<-s.tier.done
				done <- err
			}()
		}
	}
	o.disks = slices.DeleteFunc(o.disks, chosen)
	o.mu.Unlock()
	deadline := time.Now().Add(diskTime)
	for s, done := range closing {
		select {
		case problem := <-done:
			err = errors.Join(err, problem)
		case <-time.After(max(time.Until(deadline), time.Millisecond)):
			err = errors.Join(err, fmt.Errorf("the disk %s has not answered for %v; it stays locked until it does", s.dir, diskTime))
		}
	}
	return err
}
