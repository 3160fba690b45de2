package pg

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/base/wire"
)

const (
	// laneBit is set in the group ID of a lane, and in no other.
	laneBit = 1 << 63
	// laneWatchEvery is how often the event loop looks for a gate that waits.
	laneWatchEvery = 50 * time.Millisecond
	// laneExcuse is how long a wait on the host excuses a rank that is overdue in a lane. That is enough to evict
	// a rank that holds it up, and well within the deadline of the gates.
	laneExcuse = 4 * time.Second
)

// lane is an epport.Lane with the state that the event loop keeps for it.
type lane struct {
	epport.Lane
	id    uint64
	owner *Group // has the same ranks; the lane ends with it

	arrived    uint64        // at the last look
	waited     stopwatch     // since then, or since the last view change
	reportedAt time.Duration // when it was last reported as overdue

	firstAsked, lastAsked time.Duration // the present series of questions about it
}

// laneTable connects the lanes of this process with the membership protocol. Only the event loop changes it.
//
// A lane lasts until its group has new lanes, is freed, or gains a rank. A joiner therefore inherits none.
type laneTable struct {
	proc  *process
	list  atomic.Pointer[[]*lane]
	timer loopTimer
}

// withoutLanes returns the groups of a Welcome that outlast the admission.
func withoutLanes(groups []fault.Group) []fault.Group {
	return slices.DeleteFunc(slices.Clone(groups), func(g fault.Group) bool { return g.ID&laneBit != 0 })
}

func (t *laneTable) all() []*lane {
	if list := t.list.Load(); list != nil {
		return *list
	}
	return nil
}

func (t *laneTable) get(id uint64) *lane {
	for _, l := range t.all() {
		if l.id == id {
			return l
		}
	}
	return nil
}

// remove ends a group's lanes with err.
func (t *laneTable) remove(owner *Group, err error) {
	var kept []*lane
	for _, l := range t.all() {
		if l.owner != owner {
			kept = append(kept, l)
			continue
		}
		l.End(err)
		t.proc.agent.Post(fault.Dropped{Group: l.id})
	}
	t.list.Store(&kept)
}

// report is a lane's part of a promise. A lane needs no cut, so this rank speaks for all, and the view change waits for none.
func (l *lane) report() fault.GroupDone {
	d := fault.GroupDone{Group: l.id, Issued: l.Progress().Arrived}
	for _, rank := range l.owner.worldRanks {
		d.Done = append(d.Done, fault.Done{Slot: rank})
	}
	return d
}

func (t *laneTable) install(in *fault.Install) {
	for _, l := range t.all() {
		l.waited, l.lastAsked = stopwatch{}, 0
	}
	for _, c := range in.Cuts {
		l := t.get(c.Group)
		if l == nil {
			continue
		}
		if slices.ContainsFunc(in.Joined, func(m fault.Member) bool { return c.Slots.Has(m.Slot) }) {
			t.remove(l.owner, nil)
			continue
		}
		var active Set
		for _, m := range in.View.Members {
			active.Add(m.Slot)
		}
		l.Install(in.View.Epoch, active.Minus(c.Absent), c.Fail)
	}
}

// depart takes the ranks that have quit a group out of its lanes.
func (t *laneTable) depart(group uint64, quitters Set) {
	for _, l := range t.all() {
		if l.owner.id == group {
			t.proc.agent.Step(fault.Depart{Group: l.id, Slots: quitters})
		}
	}
}

// watch reports the gates that have waited for longer than their timeout.
func (t *laneTable) watch(now time.Duration) {
	if !t.timer.due(now) || t.proc.overErr() != nil {
		return
	}
	for _, l := range t.all() {
		t.timer.set(now + laneWatchEvery)
		p := l.Progress()
		if p.Arrived != l.arrived {
			l.arrived, l.waited, l.lastAsked = p.Arrived, stopwatch{}, 0
			t.proc.probation.countOperation()
			l.Watch(t.proc.probation.isOn())
		}
		if p.Missing.Empty() {
			continue
		}
		l.owner.quitting.onWait()
		overdue := l.waited.read(now) >= p.Timeout && !t.proc.loads.excuses(now, p.Timeout)
		if overdue && now-l.reportedAt >= t.proc.overduePause(l.waited.read(now)-p.Timeout) {
			l.reportedAt = now
			t.proc.agent.Step(fault.Overdue{Group: l.id, Seq: p.Arrived, Missing: p.Missing})
		}
	}
}

// describe completes the answer to a question about a group, in which out has the host's wait.
//
// A host runs ahead of its GPU, so its wait may not be why a lane is late. If that wait could close a cycle, a
// hung GPU would look like a deadlock and fail the program's groups. It only excuses the rank for a while.
func (t *laneTable) describe(group uint64, out *fault.Waiting) {
	if l := t.get(group); l != nil {
		now := t.proc.ground.Now()
		if l.lastAsked == 0 || now-l.lastAsked > laneExcuse {
			l.firstAsked = now
		}
		l.lastAsked = now
		excused := out.Group != 0 && now-l.firstAsked < laneExcuse
		out.Held = out.Held || excused || l.owner.quitting.here.Load()
		out.Arrived, out.Group, out.Seq, out.Missing, out.Waited = l.Progress().Arrived, 0, 0, Set{}, 0
	}
	for _, l := range t.all() {
		if p := l.Progress(); out.Group == 0 && !p.Missing.Empty() {
			out.Group, out.Seq, out.Missing = l.id, p.Arrived, p.Missing
		}
	}
}

// SetLanes replaces the group's lanes, which no member may still use. tag is new, and equal on all members. The
// lanes may be used once an operation of the group has followed without a loss, since all members have them then.
func (p epPort) SetLanes(ctx context.Context, tag uint64, lanes ...epport.Lane) error {
	g, t, done := p.g, &p.g.proc.lanes, make(chan struct{})
	g.proc.agent.Do(func() {
		defer close(done)
		t.remove(g, ErrClosed)
		for i, l := range lanes {
			id, epoch := wire.Hash(wire.Hash(g.id, tag), uint64(i))|laneBit|1, g.views.epoch()
			l.Watch(g.proc.probation.isOn())
			t.list.Store(new(append(slices.Clone(t.all()), &lane{Lane: l, id: id, owner: g})))
			group := fault.Group{ID: id, Slots: slots.Of(g.worldRanks...), Absent: g.quitting.absent, Version: epoch}
			g.proc.agent.Step(fault.Created{Group: group, Epoch: epoch})
		}
		t.timer.set(g.proc.ground.Now() + laneWatchEvery)
	})
	g.proc.ground.Await(ctx, loopTimeout, done, g.proc.life.ended())
	if err := cmp.Or(g.overErr(), ctx.Err()); err != nil || isClosed(done) {
		return err
	}
	return fmt.Errorf("the event loop did not respond within %v", loopTimeout)
}

// FailLane fails a lane on all members, unless it has ended.
func (p epPort) FailLane(which epport.Lane, reason string) {
	proc := p.g.proc
	proc.agent.Do(func() {
		for _, l := range proc.lanes.all() {
			if l.Lane == which {
				proc.agent.Step(fault.Abort{Group: l.id, Reason: reason})
			}
		}
	})
}
