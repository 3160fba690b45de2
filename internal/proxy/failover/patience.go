package failover

import (
	"time"

	"github.com/serry-project/serry/internal/proxy/liveness"
)

const (
	// openTime is how long a plugin may take to begin a stream, unless the request's earlier attempt has needed more.
	openTime = 2 * time.Second
	// maxHurried is how many attempts in a row are given up for not beginning in time.
	maxHurried = 8
)

// clock has the limits and the times from which an attempt's timeouts follow.
type clock struct {
	stall, silence time.Duration // those of Limits
	hurry          time.Duration // if it is not 0, the answer must begin within this time

	sent, opened time.Time
	beats        bool      // a heartbeat has arrived, and with it the promise of more
	told         bool      // the latest one has said when the engine last worked
	stepped      time.Time // the latest such time
}

// lostHost is what a request remembers of a host that has gone silent behind a router. The router may not know of that
// yet. It then passes the next attempt to the same host, where nothing would end it for minutes.
type lostHost struct {
	opening time.Duration // how long the lost attempt took to begin
	hurries int           // the attempts that may still be given up
}

func (r *Request) newClock(now time.Time) clock {
	c := clock{stall: r.Stall, silence: r.Silence, sent: now}
	if h := &r.lost; h.hurries > 0 {
		limit := max(openTime, 2*h.opening)
		c.hurry = limit + limit*time.Duration(maxHurried-h.hurries)/maxHurried
	}
	return c
}

// note updates the record after a failed attempt.
func (h *lostHost) note(a *Attempt, cause Cause) {
	switch {
	case cause == Lost && a.Decoder.Router:
		*h = lostHost{opening: a.opened.Sub(a.sent), hurries: maxHurried}
	case !a.generated.IsZero():
		*h = lostHost{}
	case cause == Unsent:
		h.hurries = max(h.hurries-1, 0)
	}
}

// Opened records that the decoder has begun its answer.
func (a *Attempt) Opened(now time.Time) { a.opened = now }

// Heartbeat records a note of the plugin. stalled is how long the engine has been stuck, or the request has waited for
// KV blocks. It is negative if the plugin cannot tell.
func (a *Attempt) Heartbeat(now time.Time, stalled time.Duration) {
	a.beats, a.told = true, stalled >= 0
	if a.told {
		a.stepped = liveness.Latest(a.stepped, now.Add(-stalled))
	}
}

// Beats reports whether the attempt has got a heartbeat.
func (a *Attempt) Beats() bool { return a.beats }

// Unreachable reports whether the attempt's host seems lost. listening is since when the driver has waited for a byte,
// and zero if it is not reading. The attempt then fails as Lost, or as Unsent if it has had no heartbeat.
// An instance that accepts connections is left to Patience. Behind a router, nothing shows that.
func (a *Attempt) Unreachable(now, listening time.Time) bool {
	if a.opened.IsZero() {
		return a.hurry > 0 && now.Sub(a.sent) >= a.hurry
	}
	since := liveness.Latest(listening, a.Decoder.LastPause(now))
	silent := a.beats && !listening.IsZero() && now.Sub(since) >= a.silence
	return silent && (a.Decoder.Router || !a.Decoder.Accepts())
}

// Hurried reports whether the attempt's answer must begin within a few seconds.
func (a *Attempt) Hurried() bool { return a.hurry > 0 && a.opened.IsZero() }

// Patience returns how much longer an attempt may wait that has got no token since the given time. It has stalled
// unless the result is positive. A queue, a pause and a long prefill use up no patience.
func (a *Attempt) Patience(now, since time.Time) time.Duration {
	since = liveness.Latest(since, a.stepped)
	excused := liveness.Latest(a.engineWorked(since), a.Decoder.LastPause(now))
	if a.Prefiller != nil && a.phase < streaming {
		excused = liveness.Latest(excused, a.Prefiller.LastPause(now))
	}
	return a.stall - now.Sub(liveness.Latest(since, excused))
}

// engineWorked returns the latest time at which the attempt is known to have waited behind other work.
func (a *Attempt) engineWorked(since time.Time) time.Time {
	// tokens returns when an instance last served any request. That is no excuse once a much later request has passed
	// this one, because it has then missed its turn: its rank or its engine is stuck, or its KV blocks are lost.
	tokens := func(in *liveness.Instance) time.Time {
		if in.Admitted.Sub(since) > a.stall {
			return time.Time{}
		}
		return in.LastToken()
	}
	// An engine also makes steps while a request waits for KV blocks. So only a queue that moves excuses that wait.
	decodersQueue := func() time.Time { return earliest(tokens(a.Decoder), a.Decoder.LastQueue()) }
	awaitsBlocks := a.phase == queued && a.Prefiller != nil && !a.Joint
	switch {
	case a.told: // the heartbeats decide alone
		return time.Time{}
	case a.Decoder.Router && a.phase == streaming: // its tokens may be those of other engines
		return time.Time{}
	case a.phase == prefilling && a.Joint:
		return liveness.Latest(tokens(a.Prefiller), decodersQueue())
	case a.phase == prefilling:
		return liveness.Latest(tokens(a.Prefiller), a.Prefiller.ReportedStep())
	case awaitsBlocks:
		return decodersQueue()
	}
	return liveness.Latest(tokens(a.Decoder), a.Decoder.ReportedStep())
}

func earliest(a, b time.Time) time.Time {
	if a.Before(b) {
		return a
	}
	return b
}
