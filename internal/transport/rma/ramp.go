package rma

import (
	"slices"
	"time"

	"github.com/serry-project/serry/device/tcp"
)

const (
	// A sample of the rate covers at least rampBytes and rampTime. Each decision uses the median of rampSamples samples.
	rampBytes   = 8 << 20
	rampTime    = 20 * time.Millisecond
	rampSamples = 5
	// rampGain is the factor by which more lanes must raise the rate to be kept.
	rampGain = 1.2
)

// ramp finds the best number of lanes for a TCP path. Clouds limit each flow to a fraction of the link, so it doubles the number while that
// raises the rate, and undoes the last doubling if it did not. The result is then final. The caller supplies all times.
type ramp struct {
	lanes   int  // the number of lanes that the path may have
	settled bool // lanes does not change any more

	fewer     int     // the number before the last doubling
	fewerRate float64 // the rate with fewer lanes, in bytes per second

	lastDone time.Duration
	bytes    int
	busy     time.Duration
	rates    [rampSamples]float64
	samples  int
}

// observe records a slice that was given to a lane at start and has completed now. The slice counts only if limiting is set, which means
// that all lanes were open and more work was waiting.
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
