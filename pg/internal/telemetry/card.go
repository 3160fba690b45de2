package telemetry

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/observe/status"
	"github.com/serry-project/serry/internal/observe/status/probe"
	"github.com/serry-project/serry/mesh"
)

// Card writes the part of a process's shared memory from which `serry status` reads the process's identity and view.
type Card struct {
	show   *probe.Show
	mesh   *mesh.Mesh
	world  [16]byte
	key    func() [16]byte
	invite string
	waits  *waitLedger
	work   *workLedger
}

// NewCard begins to write a card in the shared memory of a mesh. waited counts the nanoseconds that callers
// have waited. report is called whenever Report has news, and must not block.
func NewCard(m *mesh.Mesh, world [16]byte, key func() [16]byte, invite string, waited *atomic.Int64, report func()) Card {
	show := probe.NewShow(m.Shown(), m.Now())
	waits := &waitLedger{origin: time.Duration(time.Now().UnixNano()) - m.Now()}
	waits.publish = func(s *probe.Shares, until time.Duration) {
		show.Shares(s, until)
		if s.All > 0 {
			report()
		}
	}
	work := &workLedger{origin: waits.origin, now: m.Now, waited: waited}
	work.publish = func(w status.Work, until time.Duration) {
		show.Work(w, until)
		if w.Share > 0 || w.Speed > 0 {
			report()
		}
	}
	return Card{show, m, world, key, invite, waits, work}
}

// Work returns the meter of the process's experts, or nil if there is no card.
func (c *Card) Work() epport.WorkMeter {
	if !c.On() {
		return nil
	}
	return c.work
}

// On reports whether there is a card. A simulation has none.
func (c *Card) On() bool { return c.show != nil }

// Founding shows that the process is waiting for the initial ranks of a world of this size. A launcher reads that with probe.Founding.
func (c *Card) Founding(size int) { c.show.Change(func(x *probe.Card) { x.Size = size }) }

// Asking shows that the process is asking the members of a world to admit it. It shows nothing if the process has not asked for a
// particular rank.
func (c *Card) Asking(rank int) {
	if rank >= 0 {
		c.show.Change(func(x *probe.Card) { x.World, x.Key, x.Slot = c.world, c.key(), rank })
	}
}

// Rekey shows the world's present key.
func (c *Card) Rekey() { c.show.Change(func(x *probe.Card) { x.Key = c.key() }) }

// Held shows that a caller has been waiting at a Boundary since the given time. Boundary 0 clears it.
func (c *Card) Held(boundary uint64, since time.Duration) { c.show.Held(boundary, since) }

// Blocked reports whether the card of a member of this host shows that it is in a Boundary, or waits for a rank.
func (c *Card) Blocked(member [16]byte, rank int) bool {
	return c.On() && probe.Blocked(c.world, member, rank)
}

// Waited counts a wait between two times on the mesh's clock, during which the given ranks were missing.
func (c *Card) Waited(from, to time.Duration, missing *fault.Set) {
	if c.On() {
		c.waits.add(from, to, missing)
	}
}

// WaitTotals returns the time that Waited has counted, in all and for each rank.
func (c *Card) WaitTotals() (all time.Duration, byRank map[int]time.Duration) {
	if !c.On() {
		return 0, nil
	}
	return c.waits.totals()
}

// Over shows why the membership has ended.
func (c *Card) Over(why error) { c.show.Change(func(x *probe.Card) { x.Over = why.Error() }) }

// Unreported shows whether this process has been evicted without the program having been told.
func (c *Card) Unreported(is bool) { c.show.Unreported(is) }

// MissingExperts shows how many experts have no live replica.
func (c *Card) MissingExperts(n int) { c.show.MissingExperts(n) }

// IsUnreported returns what Unreported has shown last.
func (c *Card) IsUnreported() bool { return c.show.IsUnreported() }

// Delayed adds to a rank's loss in the last view that its replacement must wait.
func (c *Card) Delayed(rank, evictions int, delay time.Duration) {
	c.show.Change(func(x *probe.Card) {
		x.Gone = slices.Clone(x.Gone)
		if i := slices.IndexFunc(x.Gone, func(g probe.Gone) bool { return g.Slot == rank }); i >= 0 {
			x.Gone[i].Evictions, x.Gone[i].Delay = evictions, delay
		}
	})
}

// View shows a new view, the reason for the change, and the ranks that have no member.
func (c *Card) View(self fault.ID, in *fault.Install) {
	if !c.On() {
		return
	}
	for _, m := range in.Lost {
		c.waits.forget(m.Slot)
	}
	v := &in.View
	c.show.Change(func(x *probe.Card) {
		before := x.Members
		x.World, x.Key, x.Invite, x.Slot, x.Inc = c.world, c.key(), c.invite, self.Slot, self.Inc
		x.Epoch, x.Size, x.Capacity, x.Change = v.Epoch, v.Size, v.Capacity, in.Why
		x.Members = make([]probe.Member, 0, len(v.Members))
		for _, m := range v.Members {
			for len(before) > 0 && before[0].Slot < m.Slot {
				before = before[1:]
			}
			if len(before) > 0 && before[0].Nonce == m.Nonce {
				x.Members = append(x.Members, before[0])
				continue
			}
			x.Members = append(x.Members, Member(&m))
		}
		x.Gone = goneRanks(v, append(lostIn(in), x.Gone...))
	})
	c.showLinks()
}

func (c *Card) showLinks() {
	c.show.Links(func(nonce [16]byte) string {
		if p := c.mesh.Peer(nonce); p != nil {
			return p.Bulk()
		}
		return ""
	})
}

// QuorumWait is the type of the method agent.Agent.QuorumWait.
type QuorumWait func() (waited, limit time.Duration, unreachable []int)

// Watch wraps a handler, which must also be a mesh.Refuser. The wrapper updates the links' transports and the wait for a quorum on the
// card. It does so when the event loop runs anyway, and never wakes it.
func (c *Card) Watch(h mesh.Handler, quorum QuorumWait) mesh.Handler {
	return &cardWatcher{Handler: h, card: c, quorum: quorum}
}

type cardWatcher struct {
	mesh.Handler
	card     *Card
	due      time.Duration // when to look at the links again
	quorum   QuorumWait
	noQuorum bool // the card currently shows a wait for a quorum
}

// Linked implements mesh.Handler.
func (w *cardWatcher) Linked(p *mesh.Peer) {
	w.due = 0
	w.Handler.Linked(p)
}

// Refused implements mesh.Refuser.
func (w *cardWatcher) Refused(p *mesh.Peer, why error) { w.Handler.(mesh.Refuser).Refused(p, why) }

// Tick implements mesh.Handler.
func (w *cardWatcher) Tick(now time.Duration) time.Duration {
	if now >= w.due {
		w.due = now + time.Second
		w.card.showLinks()
	}
	next := w.Handler.Tick(now)
	w.showQuorum()
	return next
}

func (w *cardWatcher) showQuorum() {
	waited, limit, unreachable := w.quorum()
	if waited > 0 {
		w.card.show.Quorum(max(w.card.mesh.Now()-waited, 1), limit, slots.Of(unreachable...))
	} else if w.noQuorum {
		w.card.show.Quorum(0, 0, slots.Set{})
	}
	w.noQuorum = waited > 0
}

// goneRanks lists the ranks that once had a member and have none in v, with the details from known.
func goneRanks(v *fault.View, known []probe.Gone) (gone []probe.Gone) {
	var here fault.Set
	for _, m := range v.Members {
		here.Add(m.Slot)
	}
	for rank, inc := range v.Incs {
		if inc == 0 || here.Has(rank) {
			continue
		}
		g := probe.Gone{Slot: rank}
		if i := slices.IndexFunc(known, func(k probe.Gone) bool { return k.Slot == rank }); i >= 0 {
			g = known[i]
		}
		gone = append(gone, g)
	}
	return gone
}

// causeTexts describes each cause of a loss in a few words.
var causeTexts = map[fault.Cause]string{
	fault.CauseDied: "it died", fault.CauseSilent: "its host stopped sending heartbeats", fault.CauseLink: "its links to others were broken",
	fault.CauseSlow: "it did not respond during a view change", fault.CauseLate: "it was late", fault.CauseReplaced: "it was replaced",
	fault.CauseLeft: "it left", fault.CauseAbort: "it aborted", fault.CauseProbation: "it had just joined, and made a wrong call",
	fault.CauseOutOfStep: "it was at another place in its program than most ranks",
}

// lostIn lists the members that a view change removes.
func lostIn(in *fault.Install) (gone []probe.Gone) {
	for i, m := range in.Lost {
		c := in.Causes[i]
		gone = append(gone, probe.Gone{Slot: m.Slot, Epoch: in.View.Epoch, Why: causeTexts[c], Left: c == fault.CauseLeft})
	}
	return gone
}

// Member converts a member to the form that `serry status` shows, which includes its listening address.
func Member(m *fault.Member) probe.Member {
	x := probe.Member{Slot: m.Slot, Inc: m.Inc, Nonce: m.Nonce, Host: m.Host}
	if a, err := mesh.ParseAddr(m.Addr); err == nil && len(a.TCP) > 0 {
		x.TCP = a.TCP[0]
	}
	return x
}
