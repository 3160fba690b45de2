package pg

import (
	"time"

	"github.com/serry-project/serry/internal/observe/status/probe"
	"github.com/serry-project/serry/pg/internal/bootstrap"
	"github.com/serry-project/serry/pg/internal/telemetry"
)

// What people see of this process (`serry status`) lies in its shared memory: who it is and the view in its card, what it
// does in a group in front of the group's slots. The words of the slots say already at which operation it has arrived and
// how large that is, so only a caller that waits for long has to write something.

// showFor is how long a caller has waited when it shows that, and how often it does again: shorter waits cost nothing.
const showFor = 50 * time.Millisecond

// waitsOn shows people and the recorder that it has waited since then, and for whom. It reads the words of others, which in
// a simulation would be steps.
func (g *Group) showWait(w *Work, since, now time.Duration) {
	if !g.w.card.On() {
		return
	}
	missing := g.comm.Missing(w.op.Ver.Epoch, w.op.Seq, w.phase())
	g.meterSample(missing, since, now)
	if now-since >= showFor && now-g.shownAt >= showFor {
		g.shownAt = now
		g.comm.ShowWait(w.op.Seq, w.phase(), since, missing)
		g.track.Waited(w.trace, missing)
	}
}

// waitsNot says, to our loop and to people, that who drives the group does not wait any more. It has the turn.
func (g *Group) endWait() {
	g.leaveWait()
	g.clearShownWait()
}

// moves takes back what waitsOn has shown.
func (g *Group) clearShownWait() {
	if g.waiting.meter.sampled {
		g.meterMoved()
	}
	if g.shownAt != 0 {
		g.shownAt = 0
		g.comm.ShowWait(0, 0, 0, Set{})
	}
}

// Invited is where a picture of the world begins for who has an invitation (World.Invite): `serry status` asks there.
func Invited(invite string) (from probe.Source, err error) {
	id, addr, err := bootstrap.ParseInvite(invite)
	if err != nil {
		return from, err
	}
	m, err := bootstrap.MemberOf(0, addr)
	if err != nil {
		return from, err
	}
	return probe.Source{World: id.World, Key: id.Key, Ask: []probe.Member{telemetry.Member(&m)}}, nil
}
