package rma

import (
	"slices"
	"time"

	"github.com/serry-project/serry/device/tcp"
)

const (
	// A sample of the rate covers at least this much. The median of rampSamples counts.
	rampBytes   = 8 << 20
	rampTime    = 20 * time.Millisecond
	rampSamples = 5
	// rampGain is how much faster more lanes must be to stay.
	rampGain = 1.2
)

// ramp finds the number of lanes for a path over TCP. Clouds limit each flow to a fraction of the link, so it doubles the number
// while that raises the rate, and takes the last doubling back if it did not. It decides once. Times are arguments.
type ramp struct {
	lanes   int  // that the path may have
	settled bool // lanes does not change any more

	fewer     int     // the number before the last doubling
	fewerRate float64 // and its rate, in bytes per second

	lastDone time.Duration
	bytes    int
	busy     time.Duration
	rates    [rampSamples]float64
	samples  int
}

// observe records a slice that was given to a lane at start and has completed now. It counts only if the lanes were the limit: all
// were open, and more work was waiting.
func (r *ramp) observe(bytes int, start, now time.Duration, limiting bool) {
	took := now - max(start, r.lastDone)
	r.lastDone = now
	if r.settled || !limiting {
		return
	}
	r.bytes, r.busy = r.bytes+bytes, r.busy+took
	if r.bytes < rampBytes || r.busy < rampTime {
		return
	}
	r.rates[r.samples] = float64(r.bytes) / r.busy.Seconds()
	r.bytes, r.busy, r.samples = 0, 0, (r.samples+1)%rampSamples
	if r.samples == 0 {
		slices.Sort(r.rates[:])
		r.decide(r.rates[rampSamples/2])
	}
}

func (r *ramp) decide(rate float64) {
	switch {
	case rate < rampGain*r.fewerRate:
		r.lanes, r.settled = r.fewer, true
	case r.lanes >= tcp.MaxStreams:
		r.settled = true
	default:
		r.fewer, r.fewerRate, r.lanes = r.lanes, rate, min(2*r.lanes, tcp.MaxStreams)
	}
}
