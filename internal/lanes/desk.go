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

// desk answers the lanes' requests for sessions, and knows which sessions they may use. It makes no CUDA call
// and never waits for the GPU, so a waiting gate cannot block it.
type desk struct {
	rank uint32

	mu       sync.Mutex
	pinned   *pinned               // nil once the Buffer is closed
	sessions [maxSessions]*Session // by their pages
	held     [Count]*Session       // the last one that each lane was granted
	tag      uint64
	err      error // why a lane is out, or must not go on
	watchdog watchdog
}

// Request is a lane's request for a session.
type Request struct {
	Lane   int
	Number uint64
	Mask   uint8 // the ranks that are set in Step.Active, or all
}

// NewPages implements GPU.
func (d *desk) NewPages(s *Session, tag uint64) (*Pages, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.pinned == nil {
		return nil, errClosed
	}
	i := slices.IndexFunc(d.sessions[:], func(old *Session) bool { return old == nil || old.ended() && !d.holds(old) })
	if i < 0 || tag >= kernels.LaneTags {
		return nil, errors.New("the buffer has had too many sessions")
	}
	d.sessions[i], d.pinned.pages[i], d.tag = s, Pages{}, max(d.tag, tag)
	for lane := range d.pinned.mailboxes { // the next session of this group may take so long to form
		limit := &d.pinned.mailboxes[lane].Timeout
		limit.Store(max(limit.Load(), int64(min(s.link.group.Options().Timeout, longestTimeout))))
	}
	return &d.pinned.pages[i], nil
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

// NextRequest waits until a lane asks for a session, or the Buffer is closed. One goroutine must keep calling it
// and Grant, because it also tells the other ranks of a lane that has gone out.
func (d *desk) NextRequest() (Request, error) {
	for ; ; time.Sleep(pollEvery) {
		if r, err := d.request(); r.Number != 0 || err != nil {
			return r, err
		}
	}
}

func (d *desk) request() (Request, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.pinned == nil {
		return Request{}, errClosed
	}
	d.notice()
	d.watch()
	for lane := range d.pinned.mailboxes {
		m := &d.pinned.mailboxes[lane]
		if word := m.Request.Load(); word>>kernels.LaneRanks != m.Granted.Load() {
			return Request{lane, word >> kernels.LaneRanks, uint8(word)}, nil
		}
	}
	return Request{}, nil
}

// watch makes the next dispatch trap if the program ignores that its buffer has stopped.
func (d *desk) watch() {
	boxes := &d.pinned.mailboxes
	if !d.watchdog.observe(boxes[0].Vain.Load()+boxes[1].Vain.Load(), time.Now()) {
		return
	}
	log := slog.Default()
	for s := range d.known {
		log = s.link.group.Internal(portKey).Log()
	}
	log.Error("the program still replays graphs on a stopped buffer, which gives zeros, so the next replay ends in a CUDA error; "+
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

// Grant answers a request. If s is nil, the lane goes out.
func (d *desk) Grant(r Request, s *Session) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.pinned == nil {
		return
	}
	page := uint64(0)
	if s != nil && slices.Contains(d.sessions[:], s) {
		d.held[r.Lane], page = s, addressOf(&s.Pages[r.Lane])
	}
	d.pinned.mailboxes[r.Lane].Page.Store(page)
	d.pinned.mailboxes[r.Lane].Granted.Store(r.Number)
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
func (d *desk) SetMasked(ranks uint8) {
	d.locked(func() { d.pinned.mailboxes[0].Masked.Store(uint64(ranks)) })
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
