package lanes

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
	"github.com/serry-project/serry/pg"
)

// Card tells a rank's peers how to map its outboxes.
type Card struct {
	ID, GPU   [16]byte
	PartBytes uint64
	Tag       uint64 // that of its latest session
	Rank      uint32
	Ranks     uint32
	Grown     bool // PartBytes is larger than the program has asked for
}

// Encode returns the card's bytes, whose number is fixed.
func (c Card) Encode() []byte {
	b, _ := binary.Append(nil, binary.LittleEndian, c)
	return b
}

// ParseCard is the inverse of Encode.
func ParseCard(b []byte) (c Card, err error) {
	_, err = binary.Decode(b, binary.LittleEndian, &c)
	if inRange := c.Rank < c.Ranks && c.Ranks <= kernels.LaneRanks; err != nil || !bytes.Equal(b, c.Encode()) || !inRange {
		return Card{}, Unsupported("a rank has described its memory wrongly: run the same release on all")
	}
	return c, nil
}

// Unsupported is the reason why a buffer or a group cannot use lanes. It matches errors.ErrUnsupported.
type Unsupported string

func (u Unsupported) Error() string { return string(u) }
func (u Unsupported) Unwrap() error { return errors.ErrUnsupported }

// GPU is what a Link needs of a Buffer. The simulator has its own.
type GPU interface {
	Card() Card
	// Map returns the addresses of a rank's outboxes.
	Map(Card) ([Count]uint64, error)
	// NewPages returns zeroed pages for a session, and notes its tag.
	NewPages(s *Session, tag uint64) (*Pages, error)
	// Pause waits for all queued work, and makes each lane ask for a session in its next dispatch. It returns the
	// number of steps in flight in a session.
	Pause(*Session) (inFlight int, err error)
}

// portKey opens the internal methods of a group.
var portKey epport.Key

// Link forms the sessions of a GPU with the ranks of one process group. Any goroutine may use it.
type Link struct {
	gpu     GPU
	group   *pg.Group // a private one, in which the ranks exchange their cards
	members uint8
	handout atomic.Pointer[handout] // see Introduce

	timeout atomic.Int64
	current atomic.Pointer[Session]

	forming sync.Mutex
	refusal atomic.Pointer[error] // it is final
}

// NewLink is collective, but a replacement joins the link of the others without waiting. members has the
// Card.Rank of each of the group's ranks, as bits.
func NewLink(ctx context.Context, parent *pg.Group, gpu GPU, members uint8) (*Link, error) {
	g, _, err := parent.Internal(portKey).Private(ctx, "session")
	if err != nil {
		return nil, err
	}
	return linkOf(g, gpu, members), nil
}

func linkOf(g *pg.Group, gpu GPU, members uint8) *Link {
	l := &Link{gpu: gpu, group: g, members: members}
	l.SetTimeout(0)
	return l
}

// DrainAtBoundaries makes a Boundary that admits a rank, and Leave, wait for the GPU, and makes the lanes ask for
// the next session. A group that can admit ranks needs it, because a step does not look for a join.
func (l *Link) DrainAtBoundaries() {
	counted := 0
	l.group.Internal(portKey).BeforeAdmission(func(context.Context) {
		s := l.current.Load()
		inFlight, err := l.gpu.Pause(s)
		if err != nil {
			_ = l.group.Internal(portKey).GPUFailed(err) // the Boundary returns it
		}
		if s == nil || !s.usable() {
			inFlight = 0
		}
		l.group.Internal(portKey).Uncombined(inFlight - counted)
		counted = inFlight
	})
}

// SpansHosts reports whether an active rank shares no memory with this one.
func (l *Link) SpansHosts() bool { return l.group.Internal(portKey).Remote() }

// SetTimeout sets how late a rank may be. 0 is the timeout of the group.
func (l *Link) SetTimeout(d time.Duration) {
	d = min(cmp.Or(d, l.group.Options().Timeout), longestTimeout)
	l.timeout.Store(int64(d))
	if s := l.current.Load(); s != nil {
		s.setTimeout(d)
	}
}

// Agreed returns the group ranks that no gate has gone without, as bits, and their epoch. They are equal on
// survivors whose GPUs have come equally far. The epoch is 0 before the first session.
func (l *Link) Agreed() (epoch, ranks uint64) {
	if s := l.current.Load(); s != nil {
		return s.agreed()
	}
	return 0, 0
}

// present is Agreed with the ranks by which the kernels know the members. Before the first session it is all.
func (l *Link) present() uint8 {
	s := l.current.Load()
	if s == nil {
		return l.members
	}
	var present uint8
	_, ranks := s.agreed()
	for _, m := range s.members {
		present |= uint8(ranks>>m.groupRank&1) << m.rank
	}
	return present
}

// Refused reports whether the ranks have found that they can have no session.
func (l *Link) Refused() bool { return l.refusal.Load() != nil }

// Session returns the present session. At first, after a join and after a failure, all active ranks form a new
// one in this call. They all get Unsupported, or none does.
func (l *Link) Session(ctx context.Context) (*Session, error) {
	l.forming.Lock()
	defer l.forming.Unlock()
	if s := l.current.Load(); s != nil {
		if err := s.unreported(); err != nil {
			return nil, err
		}
		if s.usable() {
			return s, nil
		}
	}
	for !l.Refused() {
		s, err := l.form(ctx)
		switch lost := (*pg.RankLost)(nil); {
		case err == nil:
			l.current.Store(s)
			return s, nil
		case errors.Is(err, errors.ErrUnsupported):
			l.refusal.Store(&err)
		case !errors.As(err, &lost):
			return nil, err
		}
	}
	return nil, *l.refusal.Load()
}

const (
	// objectionBytes is the room for a rank's reason against a session.
	objectionBytes = 256
	// mapAttempts is how often the ranks try to map each other. A paused peer hands out no memory, and the vote
	// after each attempt waits for it or evicts it.
	mapAttempts = 3
)

// form makes one attempt at a session. A loss makes it fail on all ranks.
func (l *Link) form(ctx context.Context) (*Session, error) {
	parts, epoch, err := l.gather(ctx, l.gpu.Card().Encode())
	if err != nil {
		return nil, err
	}
	s, tag := &Session{link: l, epoch: epoch}, uint64(0)
	var cards []Card
	for rank, part := range parts {
		if part == nil {
			continue
		}
		c, err := ParseCard(part)
		if err != nil {
			return nil, Unsupported(fmt.Sprintf("rank %d: %v", rank, err))
		}
		cards, tag = append(cards, c), max(tag, c.Tag+1)
		s.members = append(s.members, member{int(c.Rank), rank, l.group.Slots()[rank], c.ID})
	}
	unprepared := l.prepare(ctx, s, tag)
	for range mapAttempts {
		objection := unprepared
		if objection == nil {
			objection = l.mapAll(s, cards)
		}
		err = l.vote(ctx, s, objection)
		if !errors.Is(err, errors.ErrUnsupported) {
			break
		}
	}
	if err != nil {
		_ = l.group.Internal(portKey).SetLanes(ctx, tag) // err says why the session has failed
		s.stop(err)
	}
	return s, err
}

// prepare gives a session its pages, and makes its lanes known to the membership protocol.
func (l *Link) prepare(ctx context.Context, s *Session, tag uint64) error {
	for i := range s.seats {
		s.seats[i].session, s.seats[i].page = s, new(kernels.Page)
	}
	pages, err := l.gpu.NewPages(s, tag)
	if err != nil {
		return err
	}
	s.Pages = pages
	var lanes []epport.Lane
	s.eachSeat(func(x *seat) {
		x.page = &pages[len(lanes)]
		x.page.Tag, x.page.Members = tag, uint64(l.members)
		x.page.Timeout.Store(l.timeout.Load())
		for _, m := range s.members {
			x.page.Set.Or(1 << m.rank)
		}
		lanes = append(lanes, x)
	})
	return l.group.Internal(portKey).SetLanes(ctx, tag, lanes...)
}

func (l *Link) mapAll(s *Session, cards []Card) error {
	if l.SpansHosts() {
		return errors.New("the group spans several hosts")
	}
	for _, c := range cards {
		addresses, err := l.gpu.Map(c)
		if err != nil {
			return err
		}
		for i, address := range addresses {
			s.Pages[i].Outbox[c.Rank] = address
		}
	}
	return nil
}

// The first byte of a vote. The number of the rank's seal follows, and then its objection.
const (
	agrees = iota
	refuses
	postpones
)

// vote returns the objection of the lowest rank that has one. That is Unsupported, unless it is errLateMapping.
// Without an objection, the session's pages have the seals of all members.
func (l *Link) vote(ctx context.Context, s *Session, objection error) error {
	own := make([]byte, objectionBytes)
	own[1] = s.seal
	if objection != nil {
		own[0] = refuses
		if errors.Is(objection, errLateMapping) {
			own[0] = postpones
		}
		copy(own[2:], fmt.Sprintf("on rank %d, %v", l.gpu.Card().Rank, objection))
	}
	parts, _, err := l.gather(ctx, own)
	if err != nil {
		return err
	}
	for _, part := range parts {
		if part == nil || part[0] == agrees {
			continue
		}
		text := string(bytes.TrimRight(part[2:], "\x00"))
		if part[0] == postpones {
			return fmt.Errorf("%w: %s", ErrFailed, text)
		}
		return Unsupported(text)
	}
	for _, m := range s.members {
		if parts[m.groupRank] == nil {
			return &pg.RankLost{}
		}
		s.eachSeat(func(x *seat) { x.page.Seal[m.rank] = uint64(parts[m.groupRank][1]) })
	}
	return nil
}

// gather returns each group rank's bytes, or nil for a rank that is not active.
func (l *Link) gather(ctx context.Context, own []byte) (parts [][]byte, epoch uint64, err error) {
	all := make([]byte, len(own)*l.group.Size())
	result, err := l.group.AllGather(ctx, pg.U8(all), pg.U8(own), nil)
	if err != nil {
		return nil, 0, err
	}
	parts = slices.Collect(slices.Chunk(all, len(own)))
	for rank, worldRank := range l.group.Slots() {
		if !result.Active.Has(worldRank) {
			parts[rank] = nil
		}
	}
	return parts, result.Epoch, nil
}

// Close waits for no rank. To those that go on, this one is lost. A lane that is in its session goes out in its next long wait.
func (l *Link) Close(ctx context.Context) error {
	if s := l.current.Load(); s != nil {
		s.stop(pg.ErrClosed)
	}
	l.refusal.CompareAndSwap(nil, new(error(errNoRoute)))
	if c := l.handout.Load(); c != nil {
		c.close()
	}
	_, err := l.group.Internal(portKey).Quit(ctx)
	return err
}
