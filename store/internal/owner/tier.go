package owner

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/session"
)

// tier is an owner's memory, or one of its disks. Each tier has its own lock and its own connection, and the master tracks the health of
// each separately. So a disk that is slow or hangs delays nothing else.
type tier struct {
	owner    *Owner
	disk     *Segment // nil for the memory
	ctx      context.Context
	cancel   context.CancelFunc
	done     chan struct{} // closed when run has returned
	needed   chan struct{} // closed once there is a segment or a fault to report, and so a reason to connect
	once     sync.Once
	attached atomic.Pointer[attachment]
	progress atomic.Uint64 // counts reported pieces

	// What the disks need to know about the memory, whose lock they must not wait for.
	acceptedBy atomic.Pointer[session.Session] // the last session to accept one of its segments
	hasPins    atomic.Bool                     // one of its segments has had a hard pin

	mu       sync.Mutex // guards the segments; it is held while commands run
	segments []*Segment

	// What Save needs to know about the last master.
	maySave, mayEvict bool
	settled           settledVersions // also covers earlier masters
}

func (t *tier) init(o *Owner) {
	t.owner, t.needed, t.done = o, make(chan struct{}), make(chan struct{})
	t.ctx, t.cancel = context.WithCancel(o.ctx)
}

func (t *tier) start() {
	go func() {
		defer bug.Caught()
		defer close(t.done)
		t.run()
	}()
}

// stopped waits until a tier that was cancelled runs no more commands.
func (t *tier) stopped(ctx context.Context) bool {
	select {
	case <-t.done:
		return true
	case <-ctx.Done():
		return false
	}
}

// run mounts the segments with every master that the link finds, until the tier is closed.
func (t *tier) run() {
	o := t.owner
	select {
	case <-t.needed:
	case <-t.ctx.Done():
	}
	for t.ctx.Err() == nil {
		if s, err := o.link.Session(t.ctx, time.Now().Add(time.Minute)); err == nil {
			err = t.attach(s)
			o.cfg.Log.Debug("the connection for the store's segments has ended", "reason", err)
		}
		select {
		case <-time.After(20 * time.Millisecond):
		case <-t.ctx.Done():
		}
	}
}

// need makes the tier connect to the master.
func (t *tier) need() { t.once.Do(func() { close(t.needed) }) }

func (t *tier) add(s *Segment) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.owner.ctx.Err() != nil {
		_ = s.release(t.owner.cfg.Engine)
		return errClosed
	}
	s.tier, t.segments = t, append(t.segments, s)
	t.need()
	if a := t.attached.Load(); a != nil {
		a.mount(s)
		a.out.Flush()
	}
	return nil
}

// withdraw removes the segments for which chosen returns true, and waits briefly for the master's answer.
func (t *tier) withdraw(chosen func(*Segment) bool) (err error) {
	var answered chan struct{}
	t.mu.Lock()
	for _, s := range slices.Clone(t.segments) {
		if chosen(s) {
			err = errors.Join(err, t.remove(s))
		}
	}
	if a := t.attached.Load(); a != nil && len(a.unmounts) > 0 {
		answered = a.unmounts[len(a.unmounts)-1]
	}
	t.mu.Unlock()
	if answered != nil {
		select {
		case <-answered:
		case <-time.After(lingerTime):
		}
	}
	return err
}

// remove withdraws a segment. t.mu is held.
func (t *tier) remove(s *Segment) error {
	i := slices.Index(t.segments, s)
	if i < 0 {
		return nil
	}
	t.segments = slices.Delete(t.segments, i, i+1)
	t.hasPins.Store(slices.ContainsFunc(t.segments, (*Segment).MayHoldPins))
	if a := t.attached.Load(); a != nil {
		a.fetches.stop(s)
		a.send(protocol.Message{Op: protocol.Unmount, Segment: s.ID()})
		a.unmounts = append(a.unmounts, make(chan struct{}))
		a.out.Flush()
	}
	return s.release(t.owner.cfg.Engine)
}

// fail withdraws a segment that cannot be used. t.mu is held.
func (t *tier) fail(s *Segment, err error) {
	if !s.finishMount(err) {
		t.owner.cfg.Log.Error("withdrawing a segment from the store", "name", t.owner.cfg.Name, "disk", s.dir, "reason", err)
		if s.volume != nil {
			t.owner.health.change(s.dir, func(h *diskHealth) { h.Problem, h.Errors = err.Error(), h.Errors+1 })
		}
	}
	_ = t.remove(s)
}

// close withdraws all segments and ends the connection. It calls before for each segment, under
// the tier's lock.
func (t *tier) close(before func(*Segment)) error {
	t.cancel()
	err := t.withdraw(func(s *Segment) bool {
		before(s)
		return true
	})
	if a := t.attached.Load(); a != nil {
		_ = a.conn.Close()
	}
	return err
}
