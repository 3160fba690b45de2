package lanes

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/compute/gpu/kernels"
	"github.com/serry-project/serry/pg"
)

// pollEvery is how often the host looks at the mailboxes, and at peers that it waits for.
const pollEvery = 5 * time.Millisecond

var (
	errClosed   = fmt.Errorf("%w: the buffer was destroyed", pg.ErrClosed)
	errDeadline = errors.New("a gate has waited for twice the timeout plus 10s")
)

var mistakes = map[kernels.Problem]string{
	kernels.BadID:      "topk_idx has an id that is neither -1 nor an expert: keep the ids below num_experts",
	kernels.OtherID:    "topk_idx differs from that of the dispatch: a token names an expert that it was not sent to",
	kernels.Overflow:   "topk_idx repeats an expert so often that its rows do not fit",
	kernels.Shapes:     "the ranks differ in the type or device of x, its hidden size, top-k, num_experts, FP8, the layer number or the largest number of tokens",
	kernels.FewExperts: "num_experts does not cover all active ranks",
	kernels.Order:      "a step has begun on a lane whose previous step was not complete",
}

// desk takes the lanes' requests for sessions, and knows which sessions they may use. It makes no CUDA call
// and never waits for the GPU, so a waiting gate cannot block it.
type desk struct {
	rank uint32

	mu       sync.Mutex
	pinned   *pinned               // nil once the Buffer is closed
	sessions [maxSessions]*Session // by their pages
	held     [Count]*Session       // the last one that each lane was granted
	tag      uint64
	seal     uint8 // that of the newest session
	err      error // why a lane is out, or must not go on
	watchdog watchdog

	masked, lost uint8 // see SetMasked
}

// request is a lane's request for a session. Its numbers begin at 1.
type request struct {
	lane   int
	number uint64
	mask   uint8 // the ranks that are set in Step.Active, or all
}

// NewPages implements GPU.
func (d *desk) NewPages(s *Session, tag uint64) (*Pages, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.pinned == nil {
		return nil, errClosed
	}
	i := slices.IndexFunc(d.sessions[:], d.isFree)
	if i < 0 || tag >= kernels.LaneTags {
		return nil, errors.New("the buffer has had too many sessions")
	}
	s.seal = d.nextSeal()
	d.sessions[i], d.pinned.pages[i], d.tag = s, Pages{}, max(d.tag, tag)
	for lane := range d.pinned.mailboxes { // the next session of this group may take so long to form
		limit := &d.pinned.mailboxes[lane].Timeout
		limit.Store(max(limit.Load(), int64(min(s.link.group.Options().Timeout, longestTimeout))))
	}
	return &d.pinned.pages[i], nil
}

// isFree reports whether the pages and the seal of a session, which may be nil, can go to another.
func (d *desk) isFree(s *Session) bool { return s == nil || s.ended() && !d.holds(s) }

// nextSeal takes the seals in turn, so that a slow peer can still read that of a session which has ended here.
func (d *desk) nextSeal() uint8 {
	d.seal++
	for slices.ContainsFunc(d.sessions[:], func(s *Session) bool { return !d.isFree(s) && s.seal == d.seal }) {
		d.seal++
	}
	return d.seal
}

func (d *desk) holds(s *Session) bool { return slices.Contains(d.held[:], s) }

// known yields the sessions that have pages. The caller holds mu.
func (d *desk) known(yield func(*Session) bool) {
	for _, s := range &d.sessions {
		if s == nil || !yield(s) {
			return
		}
	}
}

// poll returns an open request, if there is one. It also tells the other ranks of a lane that has gone out.
func (d *desk) poll() (r request) {
	d.locked(func() {
		d.notice()
		d.watch()
		r = d.open()
	})
	return r
}

// open returns an open request, or the zero value. The caller holds mu.
func (d *desk) open() request {
	for lane := range d.pinned.mailboxes {
		m := &d.pinned.mailboxes[lane]
		if word := m.Request.Load(); word>>kernels.LaneRanks != m.Granted.Load() {
			return request{lane, word >> kernels.LaneRanks, uint8(word)}
		}
	}
	return request{}
}

// isAsked reports whether a gate waits for a session.
func (d *desk) isAsked() (asked bool) {
	d.locked(func() { asked = d.open().number != 0 })
	return asked
}

// watch makes the next dispatch trap if the program ignores that its buffer has stopped.
func (d *desk) watch() {
	boxes := &d.pinned.mailboxes
	if !d.watchdog.observe(boxes[0].Vain.Load()+boxes[1].Vain.Load(), time.Now()) {
		return
	}
	d.log().Error("the program still replays graphs on a stopped buffer, which gives zeros, so the next replay ends in a CUDA error; "+
		"read the mask after each pass, and reset the buffer", "for", vainLimit, "why", d.err)
	for lane := range boxes {
		boxes[lane].Trap.Store(1)
	}
}

// rearm resets the watchdog. The GPU must be idle, and the caller holds mu.
func (d *desk) rearm() {
	d.watchdog = watchdog{}
	for lane := range d.pinned.mailboxes {
		d.pinned.mailboxes[lane].Vain.Store(0)
		d.pinned.mailboxes[lane].Trap.Store(0)
	}
}

// log returns the logger of one of the sessions. The caller holds mu.
func (d *desk) log() *slog.Logger {
	for s := range d.known {
		return s.link.group.Internal(portKey).Log()
	}
	return slog.Default()
}

// grant answers a request. After an error, the lane goes out.
func (d *desk) grant(r request, s *Session, err error) {
	d.locked(func() {
		page := uint64(0)
		switch {
		case err == nil && slices.Contains(d.sessions[:], s):
			d.held[r.lane], page = s, addressOf(&s.Pages[r.lane])
			for _, m := range s.members {
				d.lost &^= 1 << m.rank // the lane reports it from now on
			}
			d.pinned.mailboxes[0].Masked.Store(uint64(d.masked | d.lost))
		case err != nil && d.err == nil:
			d.err = explained(err)
			d.log().Warn("the ranks cannot begin a step in kernels, so all are masked", "why", d.err)
		}
		d.pinned.mailboxes[r.lane].Page.Store(page)
		d.pinned.mailboxes[r.lane].Granted.Store(r.number)
	})
}

// explained adds advice to the reason why a lane gets no session.
func explained(err error) error {
	if errors.Is(err, errors.ErrUnsupported) {
		return fmt.Errorf("the present ranks cannot run steps in kernels (%v): capture the graphs again, with breaks", err)
	}
	return err
}

// Err returns why no step can succeed until Reset, as far as the GPU has come.
func (d *desk) Err() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.pinned == nil {
		return errClosed
	}
	d.notice()
	return d.err
}

// notice sets err, and acts on the first lane that has gone out.
func (d *desk) notice() {
	for s := range d.known {
		d.err = cmp.Or(d.err, s.unreported())
	}
	for lane, s := range d.held {
		problem := kernels.Problem(d.pinned.mailboxes[lane].Problem.Load())
		if problem == kernels.Fine || d.err != nil {
			continue
		}
		switch {
		case problem >= kernels.BadID:
			d.fail(mistakes[problem])
		case s == nil:
			d.err = fmt.Errorf("rank %d could not begin a step in kernels with the other ranks", d.rank)
		case problem == kernels.Deadline:
			d.err = s.link.group.Internal(portKey).GPUFailed(errDeadline)
		default:
			d.err = fmt.Errorf("%w: the other ranks have gone on without rank %d", pg.ErrEvicted, d.rank)
			if end := s.end.Load(); end != nil {
				d.err = cmp.Or(*end, d.err)
			}
			d.err = cmp.Or(s.unreported(), d.err)
		}
	}
}

// fail fails all sessions, because the peers may wait in one that no lane has entered yet.
func (d *desk) fail(reason string) {
	reason = fmt.Sprintf("on rank %d, %s", d.rank, reason)
	d.err = cmp.Or(d.err, fmt.Errorf("%w: %s", ErrFailed, reason))
	for s := range d.known {
		if s.usable() {
			s.Fail(reason)
		}
	}
}

// SetMasked sets the ranks that Buffer.Mask reports besides those that steps have lacked, also in a replay.
// A lost rank counts until a lane enters a session with it.
func (d *desk) SetMasked(masked, lost uint8) {
	d.locked(func() {
		d.masked, d.lost = masked, lost
		d.pinned.mailboxes[0].Masked.Store(uint64(masked | lost))
	})
}

// isInUse reports whether a lane may be in a session of a link.
func (d *desk) isInUse(l *Link) (used bool) {
	d.locked(func() {
		used = slices.ContainsFunc(d.held[:], func(s *Session) bool { return s != nil && s.link == l })
	})
	return used
}

// locked calls f under the lock, unless the Buffer is closed.
func (d *desk) locked(f func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.pinned != nil {
		f()
	}
}

// needed returns the outboxes that a kernel may still read. The caller holds mu.
func (d *desk) needed() map[[16]byte]bool {
	ids := map[[16]byte]bool{}
	for s := range d.known {
		for _, m := range s.members {
			ids[m.outbox] = ids[m.outbox] || d.holds(s) || s.reads(m)
		}
	}
	return ids
}
