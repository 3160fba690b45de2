package pg

import (
	"slices"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/fault"
)

// releaseOldEpochs drops an idle group's references to old versions, so that dead members' memory can be unmapped. The next call would
// do the same, and losses are still reported. It runs on the event loop.
func (g *Group) releaseOldEpochs() {
	_, _ = g.messages.Epoch()
	g.driver.ifIdle(func() { _ = g.driver.pipe.applyEpochs() })
}

// install begins the group's next version, after the cut c and with the members ms. It runs on the event loop.
func (g *Group) install(in *fault.Install, c fault.Cut, ms []collectives.Member) {
	var active Set
	for _, m := range ms {
		active.Add(m.Slot)
	}
	g.track.Version(in.View.Epoch, g.sizeIn(&in.View), active)
	g.forEP.noteHosts(g.worldRanks, &in.View)
	if len(in.Joined) > 0 {
		g.reports.onAdmission(in.View.Epoch)
	}
	g.comm.Install(in.View.Epoch, c.Seq, ms, c.Fail)
	if g.comm.Untold() {
		g.driver.pipe.requestAck()
	}
}

// failedGroupChange returns the cut and the remaining members of a failed group that has lost members in this view change. The protocol
// issues no more cuts for such a group, but it must stop keeping data for the lost. ms is nil if nothing changes.
func (g *groupCore) failedGroupChange(in *fault.Install) (c fault.Cut, ms []collectives.Member) {
	v := g.comm.Current()
	if v.Fail == "" || cuts(in, g.id) {
		return c, nil
	}
	all := g.comm.Members(v)
	ms = slices.DeleteFunc(slices.Clone(all), func(m collectives.Member) bool {
		return slices.ContainsFunc(in.Lost, func(l fault.Member) bool { return l.Slot == m.Slot && l.Inc == m.Inc })
	})
	if len(ms) == len(all) {
		return c, nil
	}
	return fault.Cut{Group: g.id, Seq: v.From, Fail: v.Fail}, ms
}

func cuts(in *fault.Install, group uint64) bool {
	return slices.ContainsFunc(in.Cuts, func(c fault.Cut) bool { return c.Group == group })
}
