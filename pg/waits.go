package pg

import (
	"cmp"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/waitfor"
	"github.com/serry-project/serry/pg/internal/p2p"
)

// waitLog sums up the waits of a process's callers for other ranks. Peers use it to tell a late rank from one that is held up.
type waitLog struct {
	begun atomic.Uint64 // numbers the waits
	total atomic.Int64  // nanoseconds spent in waits that have ended
}

// begin returns the number of a new wait.
func (l *waitLog) begin() uint64 { return l.begun.Add(1) }

func (l *waitLog) end(d time.Duration) { l.total.Add(int64(d)) }

// opWait is the operation that the driver of a group waits in. The driver writes it and the loop reads it.
type opWait struct {
	seq, epoch atomic.Uint64 // seq is a waitfor.Half; 0: none
	number     atomic.Uint64 // in the waitLog
	since      time.Duration // belongs to the driver
	meter      waitMeter     // belongs to the driver
}

// enterWait publishes that the driver is held in w.
func (g *Group) enterWait(w *Work, now time.Duration) {
	x := &g.waiting
	if g.queue.awaitsStream() { // to its peers the rank is still in its program
		g.leaveWait()
		return
	}
	if x.seq.Load() == 0 {
		x.since, x.meter.from = now, cmp.Or(x.meter.from, now)
		x.number.Store(g.proc.waits.begin())
	}
	x.epoch.Store(w.op.Ver.Epoch)
	x.seq.Store(waitfor.Half(w.op.Seq, w.phase()))
}

// leaveWait undoes enterWait, if it was called.
func (g *Group) leaveWait() {
	if x := &g.waiting; x.seq.Load() != 0 {
		now := g.proc.ground.Now()
		g.proc.waits.end(now - x.since)
		g.meterUntil(now)
		x.meter.from = 0
		x.seq.Store(0)
	}
}

// markUsed records that a caller issues something in the group now.
func (g *Group) markUsed() {
	if n := g.proc.waits.begun.Load(); n != g.usedAfter.Load() {
		g.usedAfter.Store(n)
	}
}

// Waiting implements agent.Host.
func (h worldHost) Waiting(group uint64) (out fault.Waiting) {
	w := h.World
	out.Held, out.Waited = w.gate.hasWaiters(), time.Duration(w.proc.waits.total.Load())
	number := w.currentWait(group, &out)
	if group == waitfor.Boundaries {
		out.Arrived = w.boundaries.count()
	} else if g := w.groups.get(group); g != nil {
		out.Arrived, out.Owes = g.comm.Arrived(), g.comm.Owes()
		out.Held = out.Held || g.quitting.here.Load() // it will depart
		out.Concurrent = number != 0 && g.usedAfter.Load() >= number
	}
	return out
}

// currentWait fills in what a caller waits for, preferring an operation of the given group, and returns the wait's number or 0.
func (w *World) currentWait(group uint64, out *fault.Waiting) (number uint64) {
	groups := w.Groups()
	for _, g := range groups {
		if seq := g.waiting.seq.Load(); seq != 0 && (out.Group == 0 || g.id == group) {
			op, half := waitfor.Halved(seq)
			out.Group, out.Seq, out.Missing = g.id, seq, g.comm.Missing(g.waiting.epoch.Load(), op, half)
			number = g.waiting.number.Load()
		}
	}
	if out.Group != 0 {
		return number
	}
	if o := w.registers.waiting(); o != nil { // in Named
		x := o.wait()
		out.Group, out.Seq, out.Missing = x.Group, x.Seq, x.Missing
		return 0
	}
	for _, g := range groups {
		if x, ok := g.p2p.Waiting(); ok { // in Send or Recv
			out.Group, out.Seq = g.id, x.Seq
			if x.Rank != p2p.Anybody {
				out.Missing.Add(g.worldRanks[x.Rank])
			}
			return x.Number
		}
	}
	return 0
}

// reportOverdue tells the protocol when the oldest operation has exceeded its timeout, and repeats that every overdueInterval.
func (g *Group) reportOverdue(now time.Duration, w *Work) {
	if g.queue.empty() {
		return
	}
	if g.quitting.newQuitter.Load() && g.quitting.newQuitter.Swap(false) {
		g.proc.agent.Do(g.dropQuitters)
	}
	h := g.queue.head()
	if w.pair != nil && (h.pair != nil || !w.pair.combining) {
		h = w
	}
	if h.started == 0 || g.queue.head().op.AwaitsStream() {
		h.started = now
	}
	if now-h.started < h.op.Deadline || now-g.overdueAt < overdueInterval {
		return
	}
	g.overdueAt = now
	timeout := g.comm.LongestDeadline(&h.op)
	if now-h.started < timeout {
		return
	}
	g.abortIfStalled(timeout)
	epoch, seq, phase, trace := h.op.Ver.Epoch, h.op.Seq, h.phase(), h.trace
	// This runs on the event loop, which installs views, so no rank is blamed for an operation that a view change has just moved on.
	g.proc.agent.Do(func() {
		if missing := g.comm.Missing(epoch, seq, phase); !missing.Empty() {
			g.track.Waited(trace, missing)
			g.proc.agent.Step(fault.Overdue{Group: g.id, Seq: waitfor.Half(seq, phase), Missing: missing})
		}
	})
}

// boundaryOverdue asks the other members why they have not reached Boundary n. With n = 0 only those that do not answer are late.
func (w *World) boundaryOverdue(n uint64) {
	w.proc.agent.Do(func() {
		if w.gate.isHolding() {
			w.proc.agent.Step(fault.Overdue{Group: waitfor.Boundaries, Seq: n, Missing: w.comm.Current().Active})
		}
	})
}
