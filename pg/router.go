package pg

import (
	"maps"
	"slices"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/demux"
	"github.com/serry-project/serry/pg/internal/errs"
)

// router delivers frames to the groups of this process. It also stands in for a missing group: one that the other members have, but
// that this process could not create. Such a group must fail on all members, or they would wait in it for this process.
//
// The router belongs to the event loop. Only abandon may be called from other goroutines.
type router struct {
	proc    *process
	views   *viewHistory
	routes  demux.Groups
	missing map[uint64]struct{} // the missing groups that no view change has failed yet
}

// add starts delivering frames to a new group, beginning with those that arrived before it existed.
func (r *router) add(g *Group) { r.routes.Add(g.id, g.worldRanks, g.onFrame) }

// remove discards a group's frames from now on.
func (r *router) remove(group uint64) { r.routes.Remove(group) }

func (r *router) deliver(from fault.ID, f *device.Frame) { r.routes.Frame(from, f) }

func (r *router) isMissing(group uint64) bool {
	_, ok := r.missing[group]
	return ok
}

// install forgets the missing groups that a view change has failed.
func (r *router) install(in *fault.Install) {
	for _, id := range slices.Sorted(maps.Keys(r.missing)) {
		if failsIn(in, id) {
			delete(r.missing, id)
			r.proc.agent.Post(fault.Dropped{Group: id})
		}
	}
}

// abandon fails a group that the other members may create, but this process will not.
func (r *router) abandon(b groupOrigin, ranks []int, why error) {
	fg := b.group(ranks)
	r.proc.agent.Do(func() { r.failMissing(fg, b.epoch, why) })
}

// failMissing fails, on all members, a group that the others have and this process does not.
func (r *router) failMissing(fg fault.Group, epoch uint64, why error) {
	if r.markMissing(fg.ID) {
		r.proc.agent.Step(fault.Created{Group: fg, Epoch: epoch})
		r.proc.agent.Step(fault.Abort{Group: fg.ID, Reason: "it could not create the group: " + errs.Bare(why)})
	}
}

// markMissing records that this process lacks a group that others have, and reports whether the group still has to be failed. Until it
// is, this process reports a progress of 0 for it in view changes.
func (r *router) markMissing(id uint64) bool {
	r.remove(id)
	if r.views.hasFailed(id) {
		return false
	}
	if r.missing == nil {
		r.missing = map[uint64]struct{}{}
	}
	r.missing[id] = struct{}{}
	return true
}

func (g *Group) onFrame(rank int, f *device.Frame) {
	switch {
	case f.Kind == wire.KindQuit:
		g.quitting.onQuit(g.worldRanks[rank], f.Version)
	case f.Kind == wire.KindReport:
		g.w.takeReport(g.worldRanks[rank], f.Payload)
	case f.Kind == wire.KindBell:
		g.proc.ring()
	case f.Kind == wire.KindLoading:
		g.proc.loads.hear(g.proc.ground.Now())
	case g.quitting.departed.Load() || g.quitting.absent.Has(g.worldRanks[rank]): // fenced, like the frames of a rank that the world has lost
	case f.Kind == wire.KindP2P:
		g.messages.box.Frame(rank, f)
	default:
		g.comm.Frame(rank, f)
	}
}
