package pg

import (
	"slices"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/status/probe"
	"github.com/serry-project/serry/mesh"
)

// What people see of this process (`serry status`) lies in its shared memory: who it is and the view in its card, what it
// does in a group in front of the group's slots. The words of the slots say already at which operation it has arrived and
// how large that is, so only a caller that waits for long has to write something.

// showFor is how long a caller has waited when it shows that, and how often it does again: shorter waits cost nothing.
const showFor = 50 * time.Millisecond

// showView shows a new view, why it came, and who is gone since.
func (w *World) showView(v *fault.View, why string, lost ...probe.Gone) {
	w.show.Change(func(c *probe.Card) {
		before := c.Members
		c.World, c.Key, c.Slot, c.Inc = w.identity.world, w.identity.key, w.slot, w.inc
		c.Invite = w.Invite()
		c.Epoch, c.Size, c.Capacity, c.Change = v.Epoch, v.Size, v.Capacity, why
		c.Members = make([]probe.Member, 0, len(v.Members))
		for _, m := range v.Members {
			for len(before) > 0 && before[0].Slot < m.Slot {
				before = before[1:]
			}
			if len(before) > 0 && before[0].Nonce == m.Nonce {
				c.Members = append(c.Members, before[0])
				continue
			}
			c.Members = append(c.Members, seenAs(&m))
		}
		c.Gone = missing(v, append(lost, c.Gone...))
	})
}

// missing is who has no process in a view and had one, with what is known of it.
func missing(v *fault.View, known []probe.Gone) (gone []probe.Gone) {
	var here Set
	for _, m := range v.Members {
		here.Add(m.Slot)
	}
	for slot, inc := range v.Incs {
		if inc == 0 || here.Has(slot) {
			continue
		}
		g := probe.Gone{Slot: slot}
		if i := slices.IndexFunc(known, func(k probe.Gone) bool { return k.Slot == slot }); i >= 0 {
			g = known[i]
		}
		gone = append(gone, g)
	}
	return gone
}

// goneBy says a cause in a few words.
var goneBy = map[fault.Cause]string{
	fault.CauseDied: "it died", fault.CauseSilent: "its host stopped sending heartbeats", fault.CauseLink: "its links to others were broken",
	fault.CauseSlow: "it did not respond during a view change", fault.CauseLate: "it was late", fault.CauseReplaced: "it was replaced",
	fault.CauseLeft: "it left", fault.CauseAbort: "it aborted",
}

// lostIn is who was lost in a change of the view.
func lostIn(in *fault.Install) (gone []probe.Gone) {
	for i, m := range in.Lost {
		c := in.Causes[i]
		gone = append(gone, probe.Gone{Slot: m.Slot, Epoch: in.View.Epoch, Why: goneBy[c], Left: c == fault.CauseLeft})
	}
	return gone
}

// showAsking shows a process that asks the members of a world to let it in.
func (w *World) showAsking() {
	if w.slot >= 0 { // else it has no number yet by which people could know it
		w.show.Change(func(c *probe.Card) { c.World, c.Key, c.Slot = w.identity.world, w.identity.key, w.slot })
	}
}

// waitsOn shows people and the recorder that it has waited since then, and for whom. It reads the words of others, which in
// a simulation would be steps.
func (g *Group) waitsOn(w *Work, since, now time.Duration) {
	if g.w.show != nil && now-since >= showFor && now-g.shownAt >= showFor {
		g.shownAt = now
		missing := g.comm.Missing(w.op.Ver.Epoch, w.op.Seq, w.phase())
		g.comm.ShowWait(w.op.Seq, w.phase(), since, missing)
		g.track.log.Waited(w.at, missing)
	}
}

// waitsNot says, to our loop and to people, that who drives the group does not wait any more. It has the turn.
func (g *Group) waitsNot() {
	g.leaveWait()
	g.moves()
}

// moves takes back what waitsOn has shown.
func (g *Group) moves() {
	if g.shownAt != 0 {
		g.shownAt = 0
		g.comm.ShowWait(0, 0, 0, Set{})
	}
}

// Invited is where a picture of the world begins for who has an invitation (World.Invite): `serry status` asks there.
func Invited(invite string) (from probe.Source, err error) {
	id, addr, err := readInvite(invite)
	if err != nil {
		return from, err
	}
	m, err := memberOf(0, addr)
	if err != nil {
		return from, err
	}
	return probe.Source{World: id.world, Key: id.key, Ask: []probe.Member{seenAs(&m)}}, nil
}

// seenAs is a member as people need it: with the address where it listens.
func seenAs(m *fault.Member) probe.Member {
	x := probe.Member{Slot: m.Slot, Inc: m.Inc, Nonce: m.Nonce, Host: m.Host}
	if a, err := mesh.ParseAddr(m.Addr); err == nil && len(a.TCP) > 0 {
		x.TCP = a.TCP[0]
	}
	return x
}
