package pg

import (
	"time"

	"github.com/serry-project/serry/internal/observe/status/probe"
	"github.com/serry-project/serry/pg/internal/bootstrap"
	"github.com/serry-project/serry/pg/internal/telemetry"
)

// `serry status` reads a process's shared memory. The card has its identity and view, and each group's header has its current wait. The
// staging buffers already show which operation it has reached and its size, so only a caller that waits long writes anything more.

// showFor is how long a caller waits before it publishes its wait, and how often it refreshes that. Shorter waits cost nothing.
const showFor = 50 * time.Millisecond

// showWait tells `serry status`, the metrics and the flight recorder which ranks w has been waiting for. It does nothing in a
// simulation, where reading the peers' shared memory would add steps.
func (g *Group) showWait(w *Work, since, now time.Duration) {
	if !g.proc.obs.card.On() {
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

// endWait tells the event loop and `serry status` that the driver no longer waits. The caller holds the progress lock.
func (g *Group) endWait() {
	g.leaveWait()
	g.clearShownWait()
}

// clearShownWait undoes showWait.
func (g *Group) clearShownWait() {
	if g.waiting.meter.sampled {
		g.meterMoved()
	}
	if g.shownAt != 0 {
		g.shownAt = 0
		g.comm.ShowWait(0, 0, 0, Set{})
	}
}

// Invited returns the member at which `serry status` starts to query a world, given an invitation from World.Invite.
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
