// Package p2p implements the sends and receives of a group: matching, flow control, and what a loss does to them.
package p2p

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/base/waitfor"
)

// Mailbox is the sends and receives of a group. They are local: outside of the group's order, its deadlines' blame and its
// cuts. In a Raise group a message belongs to the version in which it was sent; one of a later version than the receiver's
// waits until the receiver has resumed too.
//
// Messages have no numbers. What orders them is the link, which keeps the order of all frames from one process to another,
// and sending, which lets one message at a time go to a rank. A message that begins to come goes to the receive that was
// posted first for it (inbox.go), straight into that one's buffer, or is kept until one is posted. A send that has to wait
// for room (window.go) stands in line; no goroutine waits for it, unless its caller does.
//
// Header.Seq, Completed and Flags are the window's: in a part of a message Flags is 0 and Seq says how many bytes were sent
// with it, which numbers nothing.
type Mailbox struct {
	cfg      Config
	group    Group
	proc     Process
	observer Observer
	gpus     gpus

	mu            sync.Mutex         // may be held while the Group takes the world's lock
	flows         []flow             // by rank
	unexpected    map[key][]*message // for which no receive was posted
	posted        map[key][]*Call    // receives for which nothing has come
	minEpoch      uint64             // what was sent in earlier versions is dropped (Raise)
	firstEpoch    uint64             // known at first
	reportedEpoch uint64             // KeepMessages: the epoch of the last loss that the program was told of
	lastOrder     uint64             // of messages and receives: their order
	freeCalls     []*Call
	waits         []Wait
	calls         uint64
}

// Anybody is the rank of a receive that takes what comes first, from whomever.
const Anybody = -1

// Wait is a call that waits for another rank, as an edge of the wait-for graph. Who waits for anybody has none: it is not
// late, and on no ring.
type Wait struct {
	Seq    uint64 // see waitfor.Message
	Rank   int
	Since  time.Duration
	Number uint64 // from Observer.WaitBegan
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

// wait adds a call that waits for a rank since then, until done. The caller of these three holds p.mu.
func (p *Mailbox) beginWait(c *Call) (seq uint64) {
	p.calls++
	seq = waitfor.Message(p.calls, c.tag, c.op == ops.Send)
	p.waits = append(p.waits, Wait{seq, c.rank, p.proc.Now(), p.observer.WaitBegan()})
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

// show shows people the oldest of the calls that wait.
func (p *Mailbox) publishWait() {
	var w Wait
	if len(p.waits) > 0 {
		w = p.waits[0]
	}
	p.observer.ShowWait(w)
}

// Waiting is the oldest of the calls that wait.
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

// Usage is what a mailbox holds for one rank.
type Usage struct {
	Held     uint64 // bytes of the rank's window, with MessageCost for each message
	Messages int    // that wait for a receive
	Posted   int    // receives that wait for this rank, or for any
	Arriving bool   // a message has come in part
	Torn     bool   // the rank has not been told yet that a message to it was given up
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

// Audit compares the books of a rank's window with the messages that are held.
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

// has says that the last version has this member, not another process in its place.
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
