package rma

import "time"

const (
	minSliceBytes     = 64 << 10
	minRailSliceBytes = 256 << 10
	sliceTime         = 2 * time.Millisecond
	initialRate       = 128e6 // bytes per second
	maxWindow         = 64 << 20

	// sampleBytes is the smallest slice whose time says more about bandwidth than about latency.
	sampleBytes = 32 << 10
	// decay is the weight of earlier samples against a new one.
	decay = 0.85

	// firstExpiry is how long a low estimate is kept without a new sample. The time doubles while the estimates stay low.
	firstExpiry    = 20 * time.Millisecond
	maxExpiryShift = 8
)

// pacer estimates the bandwidth of a lane, and derives how much work the lane should hold. That is enough to keep its path busy, but so
// little that a slow path does not delay the end of a batch, and that other traffic does not queue for long. The caller supplies all times.
type pacer struct {
	bytes, seconds float64 // decayed sums of the samples
	rtt            time.Duration
	lastDone       time.Duration
	lastSample     time.Duration
	expiries       int     // how often in a row the estimate has expired
	portRate       float64 // a rail's nominal speed in bytes per second, or 0 if unknown

	// local is set for a loopback path. Its rate only reflects how many lanes share the cores, and small slices would lower it, so it
	// always gets the largest.
	local bool
	// rail is set if an RDMA adapter moves the data. The CPU then pays one interrupt per slice and nothing per byte, so slices are larger.
	rail bool
	// peer is set if GPUs move the data, which is efficient only for large copies.
	peer bool
}

// observe records a slice that was given to the lane at start and has completed now. A batched slice, whose completion was seen together
// with the previous one, extends the last sample, because its own time is unknown.
func (p *pacer) observe(bytes int, start, now time.Duration, batched bool) {
	p.rtt = min(p.rtt, now-start)
	switch {
	case batched && p.seconds > 0:
		p.bytes, p.seconds = p.bytes+float64(bytes), p.seconds+(now-p.lastDone).Seconds()
	case bytes >= sampleBytes:
		p.bytes = decay*p.bytes + float64(bytes)
		p.seconds = decay*p.seconds + max(now-max(start, p.lastDone), time.Microsecond).Seconds()
		p.lastSample = now
	}
	p.lastDone = now
}

// expire discards an old estimate that is far below the fastest lane's. Such an estimate would never be corrected, because it keeps the
// lane from getting slices.
func (p *pacer) expire(now time.Duration, fastest float64) {
	switch {
	case p.seconds == 0:
	case p.rate() >= fastest/2:
		p.expiries = 0
	case now-p.lastSample > firstExpiry<<min(p.expiries, maxExpiryShift):
		p.bytes, p.seconds = 0, 0
		p.expiries++
	}
}

// rate returns the estimated bandwidth in bytes per second.
func (p *pacer) rate() float64 {
	if p.seconds == 0 {
		return initialRate
	}
	return p.bytes / p.seconds
}

func (p *pacer) sliceBytes() int {
	if p.peer {
		return maxPeerSliceBytes
	}
	if p.local {
		return maxSliceBytes
	}
	least := float64(minSliceBytes)
	if p.rail {
		least = minRailSliceBytes
	}
	return int(min(max(p.rate()*sliceTime.Seconds(), least), maxSliceBytes)) &^ (minSliceBytes - 1)
}

// window returns how many bytes the lane may hold. It covers two round trips, so the rate can double until the path is saturated.
func (p *pacer) window() int {
	slices := 3
	if p.local {
		slices = 2
	}
	return max(slices*p.sliceBytes(), int(min(p.rate()*(2*p.rtt+time.Millisecond).Seconds(), maxWindow)))
}

// finish estimates the seconds until the lane, which holds held bytes, would complete one more small slice. A rail without an estimate
// counts as fast, so that it gets a slice to measure. Its window stays small until then.
func (p *pacer) finish(held int) float64 {
	if p.rail && p.seconds == 0 {
		return float64(held) / max(initialRate, p.portRate)
	}
	return float64(held+minSliceBytes) / p.rate()
}
