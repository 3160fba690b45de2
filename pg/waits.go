package pg

import (
	"cmp"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/waitfor"
	"github.com/serry-project/serry/pg/internal/p2p"
)

// waitLog sums up the waits of a process's callers for other ranks. The membership protocol uses it to tell a late rank from one that other
// ranks are holding up.
type waitLog struct {
	begun atomic.Uint64 // numbers the waits
	total atomic.Int64  // nanoseconds spent in waits that have ended

	ended   atomic.Uint64 // counts the numbered waits that have ended
	threads atomic.Bool   // a call has begun during a wait, so the program calls from several threads
	leaving atomic.Bool   // Leave waits, for a limited time, until the other ranks' programs have completed a Pair
}

// begin returns the number of a new wait.
func (l *waitLog) begin() uint64 { return l.begun.Add(1) }

// end follows each begin, with the wait's duration.
func (l *waitLog) end(d time.Duration) {
	l.ended.Add(1)
	l.add(d)
}

// add records the duration of a wait that has no number.
func (l *waitLog) add(d time.Duration) { l.total.Add(int64(d)) }

// noteCall records that the program begins a call.
func (l *waitLog) noteCall() {
	if l.begun.Load() > l.ended.Load() && !l.threads.Load() {
		l.threads.Store(true)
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
		out.Held = out.Held || g.quitting.here.Load() // a rank that has quit the group is not late: a view change will take it out
		out.Held = out.Held || w.proc.waits.leaving.Load()
		out.Held = out.Held || w.proc.ground.Now() < w.proc.interrupted.lateAfter(group)
		out.Concurrent = number != 0 && g.usedAfter.Load() >= number
	}
	w.proc.lanes.describe(group, &out)
	return out
}

// currentWait fills in what a caller waits for, preferring an operation of the given group, and returns the wait's number or 0.
func (w *World) currentWait(group uint64, out *fault.Waiting) (number uint64) {
	groups := w.Groups()
	for _, g := range groups {
		if out.Group == 0 || g.id == group {
			number = cmp.Or(g.driver.waiting.describe(out), number)
		}
	}
	if out.Group != 0 {
		return number
	}
	if o := w.registers.waiting(); o != nil { // the caller waits in Named
		x := w.registers.wait(o)
		out.Group, out.Seq, out.Missing = x.Group, x.Seq, x.Missing
		return 0
	}
	for _, g := range groups {
		if x, ok := g.messages.box.Waiting(); ok { // the caller waits in Send or Recv
			out.Group, out.Seq = g.id, x.Seq
			if x.Rank != p2p.Anybody {
				out.Missing.Add(g.worldRanks[x.Rank])
			}
			return x.Number
		}
	}
	return 0
}

// boundaryOverdue tells the protocol that this caller has waited too long in Boundary n, so that it asks the other members why they have
// not reached it. If n is 0, no Boundary has been chosen yet, and only members that do not answer count as late.
func (w *World) boundaryOverdue(n uint64) {
	w.proc.agent.Do(func() {
		if w.gate.isHolding() && !w.proc.loads.excuses(w.proc.ground.Now(), w.opts.Timeout) {
			w.proc.agent.Step(fault.Overdue{Group: waitfor.Boundaries, Seq: n, Missing: w.comm.Current().Active})
		}
	})
}
