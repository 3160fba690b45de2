package pg

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/wire"
)

// A rank quits a subgroup alone, without waiting for the others:
//
//  1. It stops using the group, and waits in the background until all members have completed what it has returned from.
//  2. It tells them that it has quit. If all members quit, each frees its memory, and the view does not change.
//  3. A member that waits in the group after that asks for a view without the quitters, and reports them as lost. So does a
//     quitter after departAfter, which covers members that never use the group again, and frames that were not delivered.

// departAfter is how long a quitter waits before it asks for a view without itself. It is long enough that ranks which all quit, one after
// the other, cause few view changes.
const departAfter = 5 * time.Second

// quitting follows the members that quit a group, and takes this rank through the steps above if it is one of them.
//
// Any goroutine may read the atomic fields. The others belong to the event loop.
type quitting struct {
	*groupCore
	peers *peerTable
	timer *tidyTimer

	here       atomic.Bool // this rank has quit
	announced  atomic.Bool // this rank has passed step 2
	departed   atomic.Bool // a view without this rank is installed; the group keeps the last version that had it
	newQuitter atomic.Bool // another rank has quit, and no view without it has been requested yet

	since    time.Duration // when this rank quit
	quitters Set           // the members that have passed step 2
	epoch    uint64        // the newest epoch in which one of them passed it
	absent   Set           // the ranks that have departed from the group, but are still in the world
	cut      uint64        // the last operation before the view without this rank
}

// start takes step 1, after this rank has stopped using the group.
func (q *quitting) start() {
	q.proc.agent.Do(func() {
		q.comm.Tell()
		q.since = q.proc.ground.Now()
		q.timer.onQuit(q.since)
	})
}

// quit ends this rank's use of a subgroup. It abandons operations in flight, and reports whether there were any.
func (g *Group) quit(ctx context.Context) (abandoned bool, err error) {
	if g.quitting.here.Load() {
		return false, nil
	}
	abandoned, err = g.driver.abandon(ctx)
	if err != nil {
		return false, err
	}
	g.stop()
	g.proc.interrupted.forget(g.id)
	g.quitting.here.Store(true)
	g.closedHere.Store(true)
	g.quitting.start()
	return abandoned, nil
}

// advance takes the next step for a group that this rank has quit, and reports whether its memory can be freed.
func (q *quitting) advance() bool {
	v := q.comm.Current()
	if q.departed.Load() {
		alive := q.peers.running(q.comm.Members(v))
		return q.comm.Departed(q.cut, alive.Has)
	}
	q.comm.Tidy()
	if !q.announced.Load() && q.comm.Finished() {
		for _, m := range q.comm.Members(v) {
			if m.Slot != q.proc.rank {
				f := device.Frame{}
				f.Kind, f.Group, f.Version = wire.KindQuit, q.id, v.Epoch
				_ = m.Send(&f) // if the frame is lost, the view change after departAfter has the same effect
			}
		}
		q.quitters.Add(q.proc.rank)
		q.announced.Store(true)
	}
	if staying := v.Active.Minus(q.quitters); staying.Empty() && q.epoch <= v.Epoch {
		return true
	}
	if q.since != 0 && q.proc.ground.Now()-q.since >= departAfter {
		q.dropQuitters()
	}
	return false
}

// onQuit records that a member has quit in an epoch. It runs on the event loop.
func (q *quitting) onQuit(rank int, epoch uint64) {
	q.quitters.Add(rank)
	q.epoch = max(q.epoch, epoch)
	if q.here.Load() {
		q.timer.set(q.proc.ground.Now())
	} else {
		q.newQuitter.Store(true)
		q.comm.Wake()
	}
}

// dropQuitters asks for a view in which the quitters have departed from the group. It runs on the loop.
func (q *quitting) dropQuitters() {
	if !q.quitters.Empty() {
		q.proc.lanes.depart(q.id, q.quitters) // first, because a quitter forgets them once it has left the group
		q.proc.agent.Step(fault.Depart{Group: q.id, Slots: q.quitters})
	}
}

// staysAfter records a cut, and reports whether this rank is still a member of the group after it. It runs on the event loop.
func (q *quitting) staysAfter(c *fault.Cut, in *fault.Install) bool {
	if q.departed.Load() {
		return false
	}
	q.absent, q.quitters = c.Absent, q.quitters.Minus(c.Absent)
	for _, m := range in.Lost {
		q.quitters.Del(m.Slot)
	}
	q.cut = c.Seq
	q.departed.Store(c.Absent.Has(q.proc.rank))
	return !q.departed.Load()
}

// leaveAfterQuit is how long Leave waits for the other members of the groups that this rank has quit.
const leaveAfterQuit = 3 * time.Second

// awaitQuits delays a Leave until the other members of the groups that this rank has quit have quit them too, or have gone on without it.
// Ranks that finish together then do not see each other as lost before they have closed their own buffers.
func (w *World) awaitQuits(ctx context.Context) {
	waits := func(g *Group) bool {
		return g.quitting.here.Load() && !g.quitting.departed.Load() && !g.comm.Failed()
	}
	end := w.proc.ground.Now() + leaveAfterQuit
	for slices.ContainsFunc(w.groups.all(), waits) && ctx.Err() == nil && w.proc.overErr() == nil && w.proc.ground.Now() < end {
		w.proc.ground.Await(ctx, time.Millisecond, w.proc.life.ended())
	}
}

// onWait asks for a view without the quitters, if one is new. The driver calls it while it waits, possibly for a quitter.
func (q *quitting) onWait() {
	if q.newQuitter.Load() && q.newQuitter.Swap(false) {
		q.proc.agent.Do(q.dropQuitters)
	}
}
