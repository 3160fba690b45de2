package pg

import (
	"fmt"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/fault/agent"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg/internal/errs"
	"github.com/serry-project/serry/pg/internal/telemetry"
)

// worldHost implements agent.Host, through which the membership protocol acts on a World. Its methods run on the event loop.
type worldHost struct{ *World }

// Close implements agent.Host. It closes the control words of the groups for a view change, and returns the progress of this host's
// members in each.
func (h worldHost) Close(epoch uint64, groups []uint64) (ds []fault.GroupDone) {
	w := h.World
	w.promisedEpoch = epoch
	for _, id := range groups {
		if l := w.proc.lanes.get(id); l != nil {
			ds = append(ds, l.report())
			continue
		}
		g := w.groups.get(id)
		if g == nil || g.quitting.departed.Load() {
			if w.router.isMissing(id) {
				ds = append(ds, fault.GroupDone{Group: id, Done: []fault.Done{{Slot: w.proc.rank}}})
			}
			continue
		}
		d := fault.GroupDone{Group: id, Issued: g.comm.Reached(g.driver.issued()), Owes: g.comm.Owes()}
		alive := w.peers.running(g.comm.Members(g.comm.Current()))
		done := g.comm.CloseWord(epoch, alive.Has)
		done[g.rank] = max(done[g.rank], g.comm.Left(alive.Has))
		for r := range g.worldRanks {
			if s, ok := done[r]; ok {
				d.Done = append(d.Done, fault.Done{Slot: g.worldRanks[r], Seq: s})
			}
		}
		ds = append(ds, d)
	}
	return ds
}

// Reopen implements agent.Host.
func (h worldHost) Reopen(installed uint64, groups []uint64) {
	for _, id := range groups {
		if g := h.groups.get(id); g != nil && !g.quitting.departed.Load() {
			g.comm.Reopen(installed)
		}
	}
}

// Install implements agent.Host. It records the view, gives each affected group its cut, and then tells the gate and the observers.
func (h worldHost) Install(in fault.Install) {
	w := h.World
	w.proc.endIfTooSmall(&in)
	w.proc.lanes.install(&in)
	w.mu.Lock()
	w.proc.obs.metrics.CountView(&in, func(id fault.ID) telemetry.Peer { return w.peers.get(id) })
	w.peers.add(&in.View)
	w.views.install(in)
	type step struct {
		g  *Group
		c  fault.Cut
		ms []collectives.Member
	}
	var steps []step
	for _, c := range in.Cuts {
		if g := w.groups.get(c.Group); g != nil && g.quitting.staysAfter(&c, &in) {
			steps = append(steps, step{g, c, w.peers.membersOf(g.worldRanks, &in.View, c.Absent)})
		}
	}
	for _, g := range w.groups.all() {
		if c, ms := g.failedGroupChange(&in); ms != nil {
			steps = append(steps, step{g, c, ms})
		}
	}
	for _, m := range in.Lost {
		if p, ok := w.peers.remove(m.ID).(*mesh.Peer); ok && p.SameHost() {
			w.keeper.unmapTimer.add(p, w.proc.ground.Now())
		}
	}
	w.mu.Unlock()
	w.router.install(&in)
	if telemetry.WorthDump(&in) {
		w.proc.obs.recorder.Dump(in.View.Epoch, false, w.proc.ground.Now())
	}
	for _, s := range steps {
		s.g.install(&in, s.c, s.ms)
		s.g.messages.box.Wake()
	}
	w.registers.install(&in)
	w.Group.size.Store(int64(in.View.Size))
	w.keeper.tidyTimer.set(w.proc.ground.Now() + 100*time.Millisecond)
	e := eventOf(&in)
	if len(in.Joined) > 0 {
		w.gate.install(in.At, e.Joined)
	}
	w.proc.obs.showView(w.proc.id(), &in)
	w.proc.ring()
	w.countEvictions(&in)
	w.proc.log.Info("new view", "epoch", in.View.Epoch, "lost", e.Lost, "joined", e.Joined, "why", in.Why)
	w.proc.obs.events.put(e)
}

// countEvictions delays the replacement of a rank that is evicted again and again.
func (w *World) countEvictions(in *fault.Install) {
	now := w.proc.ground.Now()
	for i, cause := range in.Causes {
		rank := in.Lost[i].Slot
		w.backoff.Lost(rank, cause, now)
		if evictions, delay := w.backoff.Delay(rank, now); delay > 0 {
			w.proc.obs.card.Delayed(rank, evictions, delay)
		}
	}
}

// refusalDelayed begins a refusal after which the joiner keeps asking.
const refusalDelayed = "the admission is delayed: "

// Refusal returns why a joiner cannot ask this process for a rank now, or "". The agent calls it.
func (h worldHost) Refusal(rank int) string {
	if h.proc.overErr() != nil {
		return errs.ErrNotMember.Error()
	}
	if evictions, left := h.backoff.Delay(rank, h.proc.ground.Now()); left > 0 {
		return fmt.Sprintf("%srank %d was evicted %d times in a row, and waits another %v; check its host and its log", refusalDelayed, rank, evictions, left.Round(askEvery))
	}
	return ""
}

// Over implements agent.Host.
func (h worldHost) Over(err error) {
	o := err.(*agent.Over)
	kind, epoch, what := ErrEvicted, o.Epoch, "was evicted"
	if o.NoQuorum {
		kind, epoch, what = ErrNoQuorum, o.Epoch+1, "has no quorum"
	}
	h.proc.obs.recorder.Dump(epoch, true, h.proc.ground.Now())
	h.proc.log.Warn(fmt.Sprintf("rank %d %s: %s", h.proc.rank, what, o.Why), "epoch", o.Epoch)
	if !o.NoQuorum && h.proc.overErr() == nil {
		h.proc.obs.card.Unreported(true)
		defer h.proc.obs.watchEvents()
	}
	h.proc.end(fmt.Errorf("%w (rank %d, epoch %d): %s", kind, h.proc.rank, o.Epoch, explainEviction(h.proc.rank, o.Why)))
}

// Left implements agent.Host.
func (h worldHost) Left(last bool) {
	h.proc.life.markLeft(last)
	h.proc.end(fmt.Errorf("%w: this process has left", ErrClosed))
}

// Data implements agent.Host.
func (h worldHost) Data(from fault.ID, f *device.Frame) {
	if f.Kind == wire.KindName {
		h.registers.onFrame(from, f)
		return
	}
	h.router.deliver(from, f)
}

// Idle implements agent.Host.
func (h worldHost) Idle(now time.Duration) (next time.Duration) {
	if h.Group == nil { // not a member yet
		return 0
	}
	return h.keeper.run(now)
}

// Unmap schedules a garbage collection, which unmaps the memory of a joiner that died before its admission. The agent calls it.
func (h worldHost) Unmap(joiner agent.Peer) {
	if p, ok := joiner.(*mesh.Peer); ok && p.SameHost() {
		h.keeper.unmapTimer.add(p, h.proc.ground.Now())
		h.proc.ground.Post()
	}
}
