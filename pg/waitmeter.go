package pg

import "time"

// waitMeter measures how long a group is held up, and by which ranks, for the metrics and `serry status`. It looks for the missing
// ranks only before the driver sleeps, so an operation that ends while its caller spins costs nothing, and one that ends while its caller
// yields counts for no particular rank. It belongs to the driver.
type waitMeter struct {
	from    time.Duration // the time before it is counted; 0: the group is not waiting
	missing Set           // the ranks that were missing at the last sample
	sampled bool          // nothing has moved since
}

// meterUntil counts the wait up to a time.
func (r *waitReporter) meterUntil(now time.Duration) {
	if m := &r.meter; m.from != 0 && now > m.from {
		r.proc.obs.card.Waited(m.from, now, &m.missing)
		m.from = now
	}
}

// meterSample notes which ranks the group is waiting for. Nothing has moved since the given time.
func (r *waitReporter) meterSample(missing Set, since, now time.Duration) {
	m := &r.meter
	if r.queue.awaitsStream() { // this rank is the one that has not arrived
		*m = waitMeter{}
		return
	}
	switch {
	case m.sampled:
		r.meterUntil(now)
	case m.from == 0:
		m.from = now
	default:
		r.meterUntil(since)
	}
	m.missing, m.sampled = missing, true
}

// meterMoved ends the wait for the sampled ranks. A caller that is still in its operation goes on counting, for no particular rank.
func (r *waitReporter) meterMoved() {
	m := &r.meter
	r.meterUntil(r.proc.ground.Now())
	m.missing, m.sampled = Set{}, false
	if r.seq.Load() == 0 {
		m.from = 0
	}
}

// meterBackground measures the waits of the progress goroutine, after each of its steps. A program that waits for callbacks, as torch's DDP does,
// leaves all waiting to it.
func (r *waitReporter) meterBackground(moved bool) {
	if !moved && !r.queue.empty() && r.queue.head().async && r.proc.obs.card.On() {
		o, now := &r.queue.head().op, r.proc.ground.Now()
		r.meterSample(r.comm.Missing(o.Ver.Epoch, o.Seq, 0), now, now)
	} else if r.meter.sampled {
		r.meterMoved()
	}
}
