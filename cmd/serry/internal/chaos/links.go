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

// links are the links of a rank: with faults by a script, or watched.
type links struct {
	die func()

	mu     sync.Mutex
	count  uint64
	hurt   []*scripted // that are open
	closed uint64      // frames that the script has hurt on the others
	beats  []int64     // when heartbeats were sent over the first link that was made

	armed atomic.Bool // die in the next all_to_all, once one peer has been sent to
	one   atomic.Pointer[sentTo]
}

// sentTo is the all_to_all under way, and whom it was sent to first.
type sentTo struct {
	group, seq uint64
	link       *tap
}

// wrap is for pg.Config.Wrap. Where nothing is to be wrapped it is nil.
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

// fired is how many frames the script has hurt. It is called when the links are over.
func (l *links) fired() (n uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, w := range l.hurt {
		n += w.fired()
	}
	return n + l.closed
}

// scripted is a link with faults. It is forgotten when it is closed, because a link keeps its peer's memory mapped.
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

// tap is a link that is watched.
type tap struct {
	device.Link
	all   *links
	first bool
}

// soon is time for what was sent to be on its way.
const soon = 5 * time.Millisecond

// Send sends, unless it is where the process is to die.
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
