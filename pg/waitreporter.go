package pg

import (
	"cmp"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/waitfor"
)

// waitReporter publishes which operation the driver of a group waits in, and for whom. The membership protocol needs that to find a
// late rank or a deadlock. The metrics and `serry status` show it to people.
//
// The holder of the progress lock calls the methods, except describe. That reads only the atomic fields.
type waitReporter struct {
	*groupCore
	queue    *opQueue
	quitting *quitting

	seq    atomic.Uint64 // the operation and its phase, as a waitfor.Half; 0: the driver does not wait
	epoch  atomic.Uint64 // the operation's epoch
	number atomic.Uint64 // the number of this wait in the waitLog
	quiet  atomic.Int64  // until this time, describe names no missing rank: see serveGrace

	since     time.Duration // when the wait began
	awake     stopwatch     // the clock of timeouts
	timeLeft  time.Duration // how long the oldest operation had until its timeout, at the last call of reportOverdue
	overdueAt time.Duration // when an overdue operation was last reported, by that clock
	shownAt   time.Duration // when the wait was last published for `serry status`; 0: it is not published
	meter     waitMeter
}

// serveGrace is how long a wait for an exchange of package ep is part of no cycle. A peer may be blocked in
// another operation, and yet publish the exchange soon: its progress goroutine repeats it after a loss.
const serveGrace = time.Second

// enter publishes that the driver waits in w.
func (r *waitReporter) enter(w *Work, now time.Duration) {
	if r.queue.awaitsStream() || r.queue.behindExchange(w) { // to its peers the rank is still in its program
		r.leave()
		return
	}
	if r.seq.Load() == 0 {
		r.since, r.meter.from = now, cmp.Or(r.meter.from, now)
		r.number.Store(r.proc.waits.begin())
		if w.exchange != nil && w.exchange.attended {
			r.quiet.Store(int64(now + serveGrace))
		}
	}
	w = r.blocker(w)
	r.epoch.Store(w.op.Ver.Epoch)
	r.seq.Store(waitfor.Half(w.op.Seq, w.phase()))
}

// blocker returns the operation to report for a wait in w. That is the oldest one if w is still queued behind it. The
// peers may have queued w too, and then all of them would seem to wait for each other.
func (r *waitReporter) blocker(w *Work) *Work {
	if r.queue.empty() {
		return w
	}
	h := r.queue.head()
	if h != w && h.exchange == nil && w.op.Seq > r.comm.Arrived() {
		return h
	}
	return w
}

// leave undoes enter, if it was called.
func (r *waitReporter) leave() {
	if r.seq.Load() != 0 {
		now := r.proc.ground.Now()
		r.proc.waits.end(now - r.since)
		r.meterUntil(now)
		r.meter.from = 0
		r.seq.Store(0)
	}
}

// end tells the event loop and `serry status` that the driver no longer waits. The caller holds the progress lock.
func (r *waitReporter) end() {
	r.leave()
	r.clearShown()
}

// showFor is how long a caller waits before it publishes its wait for `serry status`, and how often it refreshes that. Shorter waits
// cost nothing, since the staging buffers already show which operation a rank has reached.
const showFor = 50 * time.Millisecond

// show tells `serry status`, the metrics and the flight recorder which ranks w has been waiting for. It does nothing in a
// simulation, where reading the peers' shared memory would add steps.
func (r *waitReporter) show(w *Work, since, now time.Duration) {
	if !r.proc.obs.card.On() {
		return
	}
	w = r.blocker(w)
	missing := r.comm.Missing(w.op.Ver.Epoch, w.op.Seq, w.phase())
	r.meterSample(missing, since, now)
	if now-since >= showFor && now-r.shownAt >= showFor {
		r.shownAt = now
		r.comm.ShowWait(w.op.Seq, w.phase(), since, missing)
		r.track.Waited(w.trace, missing)
	}
}

// clearShown undoes show.
func (r *waitReporter) clearShown() {
	if r.meter.sampled {
		r.meterMoved()
	}
	if r.shownAt != 0 {
		r.shownAt = 0
		r.comm.ShowWait(0, 0, 0, Set{})
	}
}

// reportOverdue tells the protocol when the oldest operation has exceeded its timeout, and repeats that every overdueInterval.
func (r *waitReporter) reportOverdue(now time.Duration, w *Work) {
	if r.queue.empty() {
		r.timeLeft = 0
		return
	}
	r.quitting.onWait()
	now = r.awake.read(now) + overdueInterval // never 0, which means that an operation has not waited yet, or was not reported
	h := r.queue.head()
	if w.exchange != nil && (h.exchange != nil || !w.exchange.final()) {
		h = w
	}
	if h.started == 0 || r.queue.head().op.AwaitsStream() {
		h.started = now
	}
	r.timeLeft = h.op.Deadline - (now - h.started)
	if now-h.started < h.op.Deadline || now-r.overdueAt < r.proc.overduePause(r.overdueAt-h.started-h.op.Deadline) {
		return
	}
	r.overdueAt = now
	timeout := r.comm.LongestDeadline(&h.op)
	if now-h.started < timeout || r.proc.loads.excuses(r.proc.ground.Now(), timeout) {
		return
	}
	r.abortIfStalled(timeout)
	epoch, seq, phase, trace := h.op.Ver.Epoch, h.op.Seq, h.phase(), h.trace
	servedInBackground := h.exchange != nil && h.exchange.attended && !h.op.Pulls()
	// This runs on the event loop, which installs views, so no rank is blamed for an operation that a view change has just moved on.
	r.proc.agent.Do(func() {
		if missing := r.comm.Missing(epoch, seq, phase); !missing.Empty() {
			r.track.Waited(trace, missing)
			if servedInBackground && r.comm.Remote() {
				missing = missing.Or(r.comm.Unserved(epoch, seq, phase))
			}
			r.proc.agent.Step(fault.Overdue{Group: r.id, Seq: waitfor.Half(seq, phase), Missing: missing})
		}
	})
}

// describe fills in the operation that the driver waits in and the ranks that it waits for, and returns the wait's number. If the
// driver does not wait, it changes nothing and returns 0. It runs on the event loop.
func (r *waitReporter) describe(out *fault.Waiting) (number uint64) {
	seq := r.seq.Load()
	if seq == 0 {
		return 0
	}
	op, phase := waitfor.Halved(seq)
	out.Group, out.Seq, out.Missing = r.id, seq, r.comm.Missing(r.epoch.Load(), op, phase)
	if r.proc.ground.Now() < time.Duration(r.quiet.Load()) {
		out.Missing = Set{}
	}
	return r.number.Load()
}
