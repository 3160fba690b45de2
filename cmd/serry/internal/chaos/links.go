package chaos

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/faulty"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/testing/harness"
)

// links wraps a rank's links, either to inject scripted faults or to watch their frames.
type links struct {
	die func()

	mu     sync.Mutex
	count  uint64
	hurt   []*scripted // the scripted links that are open
	closed uint64      // the number of frames that the script has disturbed on closed links
	beats  []int64     // the times of the heartbeats on the first link

	armed atomic.Bool // die in the next all_to_all, after sending to one peer
	one   atomic.Pointer[sentTo]
}

// sentTo identifies the running all_to_all, and the link on which it sent first.
type sentTo struct {
	group, seq uint64
	link       *tap
}

// wrap returns the function for pg.Config.Wrap, or nil if the links need no wrapper.
func (l *links) wrap(a *RankArgs) (func(device.Link) device.Link, error) {
	switch {
	case a.LinkFaults != "":
		s, err := faulty.Parse(a.LinkFaults)
		if err != nil {
			return nil, fmt.Errorf("chaos: %w", err)
		}
		return func(in device.Link) device.Link {
			l.mu.Lock()
			defer l.mu.Unlock()
			l.count++
			w := &scripted{s.Wrap(in, faulty.Options{Seed: (a.Seed+uint64(a.Rank))<<8 + l.count}), l}
			l.hurt = append(l.hurt, w)
			return w
		}, nil
	case a.Tap:
		return func(in device.Link) device.Link {
			l.mu.Lock()
			defer l.mu.Unlock()
			l.count++
			return &tap{Link: in, all: l, first: l.count == 1}
		}, nil
	}
	return nil, nil
}

// fired returns the number of frames that the script has disturbed. Call it after the links have stopped.
func (l *links) fired() (n uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, w := range l.hurt {
		n += w.fired()
	}
	return n + l.closed
}

// scripted is a link with scripted faults. links drops it when it is closed, because a link keeps its peer's memory mapped.
type scripted struct {
	*faulty.Link
	all *links
}

func (s *scripted) fired() (n uint64) {
	for _, x := range s.Fired() {
		n += x
	}
	return n
}

// Close implements device.Link.
func (s *scripted) Close() error {
	l := s.all
	l.mu.Lock()
	if i := slices.Index(l.hurt, s); i >= 0 {
		l.hurt, l.closed = slices.Delete(l.hurt, i, i+1), l.closed+s.fired()
	}
	l.mu.Unlock()
	return s.Link.Close()
}

// tap is a link that records the times of heartbeats, and can kill the process between two frames.
type tap struct {
	device.Link
	all   *links
	first bool
}

// soon is how long a process waits before it dies, so that the frames it has sent can leave.
const soon = 5 * time.Millisecond

// Send sends a frame, or kills the process if it was told to die before this frame.
func (t *tap) Send(f *device.Frame) error {
	if t.first && f.Kind == wire.KindHeartbeat {
		now := harness.Mono()
		t.all.mu.Lock()
		t.all.beats = append(t.all.beats, now)
		t.all.mu.Unlock()
	}
	if (f.Kind == wire.KindData || f.Kind == wire.KindStep) && f.Op == uint8(collectives.AllToAll) && t.all.armed.Load() {
		s := t.all.one.Load()
		switch {
		case s == nil || s.group != f.Group || s.seq != f.Seq:
			t.all.one.Store(&sentTo{f.Group, f.Seq, t})
		case s.link != t:
			time.Sleep(soon)
			t.all.die()
		}
	}
	return t.Link.Send(f)
}
