// Package p2p implements the sends and receives of a group: matching (inbox.go), flow control (window.go), and the effect of a lost rank
// on them (loss.go).
//
// Messages have no sequence numbers. A link delivers frames in order and exactly once, and only one send to a peer transmits at a time,
// so a queue for each rank and tag keeps the order.
//
// # Terms
//
//   - A call is one send or receive. A part is one frame of a message.
//   - A receive is posted while it waits for a message. A message is unexpected if it arrives before a matching receive is posted.
//   - A flow is the traffic between this rank and one other.
//   - The window limits the unexpected bytes that a receiver holds for one sender. Credit is the number of bytes that it has consumed.
//   - A Raise group reports a loss to the program, which then resumes the group (see pg.Mode).
package p2p

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/base/waitfor"
)

// Mailbox holds the sends and receives of one group. They are outside of the group's sequence of operations: no cut applies to them, and
// their timeouts evict no rank. In a Raise group, each message belongs to the version in which it was sent. A message from a later version
// than the receiver's is held until the receiver has resumed too.
//
// When the first part of a message arrives, the message goes to the oldest matching receive, directly into its buffer. If there is none, it
// is buffered as an unexpected message. A send for which the window has no room is queued, and needs no goroutine while it waits.
//
// mu guards the fields below it. Callers, the event loop and the goroutines of asynchronous calls all take it.
type Mailbox struct {
	cfg      Config
	group    Group
	proc     Process
	observer Observer
	gpus     gpus

	mu            sync.Mutex         // may be held during calls of the Group's methods
	flows         []flow             // by rank
	unexpected    map[key][]*message // messages for which no receive has been posted
	posted        map[key][]*Call    // receives whose message has not begun to arrive
	minEpoch      uint64             // in a Raise group, messages from earlier epochs are dropped
	firstEpoch    uint64             // the initial value of reportedEpoch
	reportedEpoch uint64             // KeepMessages: the epoch of the last loss that the program was told of
	lastOrder     uint64             // the last number given to a message or receive; the lowest number is matched first
	freeCalls     []*Call
	waits         []Wait
	calls         uint64
	frames        uint64 // see Frames
}

// Anybody, as the rank of a receive, matches a message from any sender.
const Anybody = -1

// Wait describes a blocked call as an edge of the wait-for graph. A receive from Anybody adds no edge, so it makes no rank late and
// is part of no cycle.
type Wait struct {
	Seq    uint64 // identifies the wait; see waitfor.Message
	Rank   int
	Since  time.Duration
	Number uint64 // the number that Observer.WaitBegan returned

	call *Call
	ctx  context.Context // the waiting caller's
}

type key struct {
	rank int
	tag  uint32
}

// New returns the mailbox of a group that begins in the given epoch.
func New(cfg Config, epoch uint64) *Mailbox {
	return &Mailbox{
		cfg: cfg, group: cfg.Group, proc: cfg.Process, observer: cfg.Observer, reportedEpoch: epoch, firstEpoch: epoch,
		unexpected: map[key][]*message{}, posted: map[key][]*Call{}, flows: make([]flow, len(cfg.Slots)),
	}
}

// beginWait records that a caller is blocked on c, until endWait. Callers of beginWait, endWait and publishWait must hold p.mu.
func (p *Mailbox) beginWait(ctx context.Context, c *Call) (seq uint64) {
	p.calls++
	seq = waitfor.Message(p.calls, c.tag, c.op == ops.Send)
	p.waits = append(p.waits, Wait{seq, c.rank, p.proc.Now(), p.observer.WaitBegan(), c, ctx})
	c.blocked++
	p.publishWait()
	return seq
}

func (p *Mailbox) endWait(c *Call, seq uint64) {
	if i := slices.IndexFunc(p.waits, func(w Wait) bool { return w.Seq == seq }); i >= 0 {
		p.observer.WaitEnded(p.proc.Now() - p.waits[i].Since)
		p.waits = slices.Delete(p.waits, i, i+1)
		c.blocked--
		p.publishWait()
	}
}

// publishWait passes the oldest wait to the Observer, for status reports.
func (p *Mailbox) publishWait() {
	var w Wait
	if len(p.waits) > 0 {
		w = p.waits[0]
	}
	p.observer.ShowWait(w)
}

// Waiting returns the oldest blocked call, if there is one.
func (p *Mailbox) Waiting() (w Wait, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.waits) == 0 {
		return w, false
	}
	return p.waits[0], true
}

// Exclusive runs fn while no call or frame is being handled.
func (p *Mailbox) Exclusive(fn func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	fn()
}

// Usage describes the resources that a mailbox holds for one rank.
type Usage struct {
	Held     uint64 // the bytes that count against the rank's window, including MessageCost for each message
	Messages int    // unexpected messages
	Posted   int    // receives that wait for this rank, or for any
	Arriving bool   // a message has partly arrived
	Torn     bool   // a send to the rank was cancelled midway, and the rank has not been told yet
}

// Usage returns the state of the exchange with a rank. It takes time in proportion to the number of tags in use.
func (p *Mailbox) Usage(rank int) Usage {
	p.mu.Lock()
	defer p.mu.Unlock()
	f := &p.flows[rank]
	u := Usage{Held: f.in.held, Arriving: f.in.partial != nil, Torn: f.out.torn}
	for k, q := range p.unexpected {
		if k.rank == rank {
			u.Messages += len(q)
		}
	}
	for k, q := range p.posted {
		if k.rank == rank || k.rank == Anybody {
			u.Posted += len(q)
		}
	}
	return u
}

// Audit checks that the window's count for a rank equals the cost of the messages that are held.
func (p *Mailbox) Audit(rank int) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	var held uint64
	in := &p.flows[rank].in
	for k, q := range p.unexpected {
		for _, m := range q {
			if k.rank == rank && m.inc == in.inc && !m.released {
				held += cost(m)
			}
		}
	}
	if held != in.held {
		return fmt.Errorf("%d bytes of rank %d are held, but %d are booked", held, rank, in.held)
	}
	return nil
}

// isMember reports whether the latest version still has this incarnation of the rank.
func (p *Mailbox) isMember(m collectives.Member) bool {
	x, ok := p.group.Member(m.Rank)
	return ok && x.Inc == m.Inc
}

func (p *Mailbox) lostRank(rank int, why string) error {
	for _, e := range p.group.Losses() {
		if slices.Contains(e.Ranks, rank) {
			return e.Err
		}
	}
	return p.group.LossError([]int{rank}, p.group.Version().Epoch, why)
}

func notify(ch chan struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}
