package liveness

import "time"

// Observation is what is known of an engine at one health check.
type Observation struct {
	Now      time.Time
	Progress time.Time // when the engine last gave any request a token, as far as the proxy can tell
	Stalled  time.Time // when a request on the engine last reached the stall timeout

	Reported bool          // the engine's plugin has reported Silence
	Silence  time.Duration // how long the engine has had requests without making a step
	Watched  bool          // the engine has requests, and counters that would show its progress on any of them

	Probe Probe // the state of the latest probe
}

// Probe is the state of a probe, which is a request for one token that tests whether the engine works.
type Probe uint8

// The states of a probe.
const (
	NoProbe Probe = iota // no probe was sent, or its outcome has already been observed
	Running
	Passed
	Failed
)

// Detector decides whether one engine is hung. Set Limit and ProbeTime before the first call of Observe.
type Detector struct {
	Limit     time.Duration // an engine that makes no progress for this long is hung
	ProbeTime time.Duration // how long a suspected engine has to pass a probe before it counts as hung

	hung      bool
	suspected time.Time // when the current suspicion began; zero if there is none
	cleared   time.Time // when the last suspicion ended
	idle      time.Time // when the engine was last unwatched or cleared; earlier silence does not count
}

// Observe reports whether the engine is hung, and whether to send it a probe now. A hung engine stays hung until it passes a probe.
//
// A stalled request alone proves nothing, because it may be waiting in the queue of a working engine, and the same is true of a probe.
// Without a report from the plugin, an engine is therefore hung only if no other request has made progress either.
func (d *Detector) Observe(o Observation) (hung, probe bool) {
	if !o.Watched || d.idle.IsZero() {
		d.idle = o.Now
	}
	quiet := o.Now.Sub(o.Progress) >= d.Limit
	switch {
	case o.Reported && o.Silence >= d.Limit:
		d.hung = true
	case o.Probe == Passed, !d.hung && (o.Reported || !d.suspected.IsZero() && o.Progress.After(d.suspected)):
		d.hung, d.suspected, d.cleared, d.idle = false, time.Time{}, o.Now, o.Now
	case d.hung:
	case !d.suspected.IsZero():
		d.hung = quiet && o.Now.Sub(d.suspected) >= d.ProbeTime
	case o.Stalled.After(d.cleared) || quiet && o.Now.Sub(d.idle) >= d.Limit:
		d.suspected = o.Now
	}
	return d.hung, (d.hung || !d.suspected.IsZero()) && o.Probe != Running
}
