package pg

import "time"

// waitMeter measures how long a group is held up, and by which ranks, for the metrics and `serry status`. It finds out which ranks are
// missing only just before the driver sleeps. An operation that ends while its caller spins therefore costs nothing. If it ends while the
// caller yields, the wait is counted, but for no particular rank. It belongs to the driver.
type waitMeter struct {
	from    time.Duration // the time up to which the wait has been counted; 0: the group is not waiting
	missing Set           // the ranks that were missing at the last sample
	sampled bool          // missing is still current, because no operation has advanced since that sample
}

// meterUntil counts the wait from meter.from up to now.
func (r *waitReporter) meterUntil(now time.Duration) {
	if m := &r.meter; m.from != 0 && now > m.from {
		r.proc.obs.card.Waited(m.from, now, &m.missing)
		m.from = now
	}
}

// meterSample records which ranks the group is waiting for. since is the time of the last progress.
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

// meterMoved is called when an operation has advanced, and ends the wait for the sampled ranks. If the caller is still in its operation,
// the time keeps being counted, for no particular rank.
func (r *waitReporter) meterMoved() {
	m := &r.meter
	r.meterUntil(r.proc.ground.Now())
	m.missing, m.sampled = Set{}, false
	if r.seq.Load() == 0 {
		m.from = 0
	}
}

// meterBackground measures the waits of the progress goroutine, after each of its steps. That goroutine does all the waiting for a program
// that uses callbacks, as torch's DDP does.
func (r *waitReporter) meterBackground(moved bool) {
	if !moved && !r.queue.empty() && r.queue.head().async && r.proc.obs.card.On() {
		o, now := &r.queue.head().op, r.proc.ground.Now()
		r.meterSample(r.comm.Missing(o.Ver.Epoch, o.Seq, 0), now, now)
	} else if r.meter.sampled {
		r.meterMoved()
	}
}
