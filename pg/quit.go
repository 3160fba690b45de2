package pg

import (
	"context"
	"fmt"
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

// departAfter is long enough that ranks which all quit, one after the other, cause few view changes.
const departAfter = 5 * time.Second

// quitting is what a group knows of members that quit it. The fields that are not atomic belong to the loop.
type quitting struct {
	*groupCore
	peers *peerTable
	timer *tidyTimer

	here        atomic.Bool // this rank has quit
	announced   atomic.Bool // this rank has passed step 2
	hasDeparted atomic.Bool // a copy of departed for other goroutines
	newQuitter  atomic.Bool // another rank has quit, and no view without it was asked for yet

	since    time.Duration // when this rank quit
	quitters Set           // members that have passed step 2
	epoch    uint64        // the newest version in which one of them did
	absent   Set           // fault.Group.Absent
	departed bool          // this rank is absent; the group keeps the last version that had it
	cut      uint64        // of the version without this rank
}

// quit ends this rank's use of a subgroup. It abandons operations in flight, and reports whether there were any.
func (g *Group) quit(ctx context.Context) (abandoned bool, err error) {
	if g.quitting.here.Load() {
		return false, nil
	}
	if err := g.lock.acquire(ctx); err != nil {
		return false, err
	}
	abandoned = !g.queue.empty()
	g.fatal = fmt.Errorf("%w: group %x", ErrClosed, g.id)
	g.failAll(g.fatal)
	g.release()
	g.stop()
	g.quitting.here.Store(true)
	g.closedHere.Store(true)
	g.proc.agent.Do(func() {
		g.comm.Tell()
		now := g.proc.ground.Now()
		g.quitting.since = now
		g.w.tidyTimer.onQuit(now)
	})
	return abandoned, nil
}

// advanceQuit takes the next step for a group that this rank has quit, and reports whether its memory can be freed.
func (g *Group) advanceQuit() bool {
	q, w := &g.quitting, g.w
	v := g.comm.Current()
	if q.departed {
		alive := w.peers.running(g.comm.Members(v))
		return g.comm.Departed(q.cut, alive.Has)
	}
	g.comm.Tidy()
	if !q.announced.Load() && g.comm.Finished() {
		for _, m := range g.comm.Members(v) {
			if m.Slot != w.proc.rank {
				f := device.Frame{}
				f.Kind, f.Group, f.Version = wire.KindQuit, g.id, v.Epoch
				_ = m.Send(&f) // see departAfter
			}
		}
		q.quitters.Add(w.proc.rank)
		q.announced.Store(true)
	}
	if staying := v.Active.Minus(q.quitters); staying.Empty() && q.epoch <= v.Epoch {
		return true
	}
	if q.since != 0 && w.proc.ground.Now()-q.since >= departAfter {
		q.dropQuitters()
	}
	return false
}

// onQuit records that a member has quit in an epoch. It runs on the event loop.
func (g *Group) onQuit(rank int, epoch uint64) {
	q := &g.quitting
	q.quitters.Add(rank)
	q.epoch = max(q.epoch, epoch)
	if q.here.Load() {
		g.w.tidyTimer.set(g.proc.ground.Now())
	} else {
		q.newQuitter.Store(true)
		g.comm.Wake()
	}
}

// dropQuitters asks for a view in which the quitters have departed from the group. It runs on the loop.
func (q *quitting) dropQuitters() {
	if !q.quitters.Empty() {
		q.proc.agent.Step(fault.Depart{Group: q.id, Slots: q.quitters})
	}
}

// staysAfter records a cut, and reports whether this rank is still a member of the group after it. It runs on the event loop.
func (g *Group) staysAfter(c *fault.Cut, in *fault.Install) bool {
	q := &g.quitting
	if q.departed {
		return false
	}
	q.absent, q.quitters = c.Absent, q.quitters.Minus(c.Absent)
	for _, m := range in.Lost {
		q.quitters.Del(m.Slot)
	}
	q.departed, q.cut = c.Absent.Has(g.proc.rank), c.Seq
	q.hasDeparted.Store(q.departed)
	return !q.departed
}

// leaveAfterQuit is how long Leave waits for the other members of the groups that this rank has quit.
const leaveAfterQuit = 3 * time.Second

// awaitQuits delays a Leave until the others have quit those groups too, or have gone on without this rank. Ranks that finish
// together then do not see each other as lost before they have closed their own buffers.
func (w *World) awaitQuits(ctx context.Context) {
	waits := func(g *Group) bool {
		return g.quitting.here.Load() && !g.quitting.hasDeparted.Load() && !g.comm.Failed()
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
