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

	// firstExpiry is how long a slow estimate lasts without a new sample. That doubles while the estimates stay slow.
	firstExpiry    = 20 * time.Millisecond
	maxExpiryShift = 8
)

// pacer measures the speed of a lane, and derives how much work it should hold: enough to keep its path busy, and so little that
// a slow path does not hold up the end of a batch, and that other traffic does not queue long behind it. Times are arguments.
type pacer struct {
	bytes, seconds float64 // decayed sums of the samples
	rtt            time.Duration
	lastDone       time.Duration
	lastSample     time.Duration
	expiries       int     // in a row
	portRate       float64 // of a rail, in bytes per second; 0 if it is not known

	// local says that the path is loopback. Its rate then only tells how many lanes share the cores, and small slices would lower it.
	local bool
	// rail says that an adapter moves the data. Each slice then costs an interrupt and nothing per byte, so they are larger.
	rail bool
	// peer says that GPUs move the data, which needs large copies.
	peer bool
}

// observe records a slice that was given to the lane at start and has completed now. A batched one extends the last sample,
// because its own time is unknown.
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

// expire forgets an old estimate that is far below the fastest lane's. Only a slice corrects it, and it keeps slices away.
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

// rate is in bytes per second.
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

// window is the bytes that the lane may hold. It covers two round trips, so it doubles until the path is the limit.
func (p *pacer) window() int {
	slices := 3
	if p.local {
		slices = 2
	}
	return max(slices*p.sliceBytes(), int(min(p.rate()*(2*p.rtt+time.Millisecond).Seconds(), maxWindow)))
}

// finish estimates the seconds until a lane that holds so many bytes would complete one more small slice.
// A rail without an estimate counts as fast, so that it gets one. Its window is small until then.
func (p *pacer) finish(held int) float64 {
	if p.rail && p.seconds == 0 {
		return float64(held) / max(initialRate, p.portRate)
	}
	return float64(held+minSliceBytes) / p.rate()
}
