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
func (g *Group) meterUntil(now time.Duration) {
	if m := &g.waiting.meter; m.from != 0 && now > m.from {
		g.proc.obs.card.Waited(m.from, now, &m.missing)
		m.from = now
	}
}

// meterSample notes which ranks the group is waiting for. Nothing has moved since the given time.
func (g *Group) meterSample(missing Set, since, now time.Duration) {
	m := &g.waiting.meter
	if g.queue.awaitsStream() { // this rank is the one that has not arrived
		*m = waitMeter{}
		return
	}
	switch {
	case m.sampled:
		g.meterUntil(now)
	case m.from == 0:
		m.from = now
	default:
		g.meterUntil(since)
	}
	m.missing, m.sampled = missing, true
}

// meterMoved ends the wait for the sampled ranks. A caller that is still in its operation goes on counting, for no particular rank.
func (g *Group) meterMoved() {
	m := &g.waiting.meter
	g.meterUntil(g.proc.ground.Now())
	m.missing, m.sampled = Set{}, false
	if g.waiting.seq.Load() == 0 {
		m.from = 0
	}
}

// meterBackground measures the waits of the progress goroutine, after each of its steps. A program that waits for callbacks, as torch's DDP does,
// leaves all waiting to it.
func (g *Group) meterBackground(moved bool) {
	if !moved && !g.queue.empty() && g.queue.head().async && g.proc.obs.card.On() {
		o, now := &g.queue.head().op, g.proc.ground.Now()
		g.meterSample(g.comm.Missing(o.Ver.Epoch, o.Seq, 0), now, now)
	} else if g.waiting.meter.sampled {
		g.meterMoved()
	}
}
