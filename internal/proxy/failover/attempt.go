package failover

import (
	"slices"
	"time"

	"github.com/serry-project/serry/internal/proxy/liveness"
)

// Purpose is why an attempt is made.
type Purpose uint8

// The purposes.
const (
	Start    Purpose = iota // it generates the answer from its beginning
	Continue                // it continues a stream whose instance has failed
	WarmUp                  // it prepares the target of a move
	Switch                  // it continues a stream whose old attempt is paused
)

// Attempt is one try at serving a request. The driver must close it.
type Attempt struct {
	LessRoom bool // the instance may take the stream although it might not finish it

	Purpose            Purpose
	Decoder, Prefiller *liveness.Instance // Prefiller is nil if the decoder does both phases

	stall                    time.Duration
	sent                     time.Time
	decoderRun, prefillerRun int
	phase                    phase
	generated                bool // it has got a token
}

// phase is how far an attempt has come.
type phase uint8

const (
	prefilling phase = iota // it waits for the prefiller
	queued                  // it waits for the decoder's first token, or for its whole answer
	streaming
	closed
)

// Send records a new attempt. prefiller may be nil.
func (r *Request) Send(now time.Time, purpose Purpose, decoder, prefiller *liveness.Instance) *Attempt {
	a := &Attempt{LessRoom: r.settlesFor(decoder), Purpose: purpose, Decoder: decoder, Prefiller: prefiller}
	a.stall, a.sent, a.decoderRun, a.phase = r.Stall, now, decoder.Run(), queued
	decoder.Sent++
	decoder.Open++
	r.charges.place(decoder)
	if prefiller != nil {
		a.prefillerRun, a.phase = prefiller.Run(), prefilling
		prefiller.Open++
		r.charges.place(prefiller)
	}
	return a
}

// Prefilled records that the attempt no longer waits for its prefiller.
func (a *Attempt) Prefilled() {
	if a.phase == prefilling {
		a.phase = queued
		a.Prefiller.Open--
	}
}

// Generating records the first new token of a streamed attempt.
func (r *Request) Generating(now time.Time, a *Attempt) {
	a.Prefilled()
	if a.phase == queued {
		a.phase, a.generated = streaming, true
		a.Decoder.Streaming++
		r.errors.overcome(now)
	}
}

// Close records the end of the attempt.
func (a *Attempt) Close() {
	a.Prefilled()
	if a.phase == streaming {
		a.Decoder.Streaming--
	}
	if a.phase != closed {
		a.Decoder.Open--
	}
	a.phase = closed
}

// Patience returns how much longer an attempt may wait that has received nothing since the given time. It has stalled unless the
// result is positive.
func (a *Attempt) Patience(now, since time.Time) time.Duration {
	since = liveness.Latest(since, a.Decoder.LastPause(now))
	if a.Prefiller != nil && a.phase < streaming {
		since = liveness.Latest(since, a.Prefiller.LastPause(now))
	}
	if a.Purpose == Continue && a.phase < streaming {
		since = liveness.Latest(since, a.queueMoved())
	}
	return a.stall - now.Sub(since)
}

// queueMoved returns the last step of the engine in whose queue the attempt waits.
func (a *Attempt) queueMoved() time.Time {
	switch {
	case a.Decoder.Router: // its tokens may be those of other engines
		return time.Time{}
	case a.Prefiller == nil:
		return a.Decoder.LastStep()
	// In a pair only tokens count, because an idle engine that waits for a lost KV transfer reports steps too.
	case a.phase == prefilling:
		return liveness.Latest(a.Prefiller.LastToken(), a.Decoder.LastToken())
	}
	return a.Decoder.LastToken()
}

// report asks one of the attempt's instances for a verdict.
func (a *Attempt) report(now time.Time, in *liveness.Instance) *liveness.Incident {
	if in == a.Prefiller {
		return in.Report(now, a.sent, a.prefillerRun)
	}
	return in.Report(now, a.sent, a.decoderRun)
}

// Cause is what the driver has seen of a failure.
type Cause uint8

// The causes. From Other on, the engine may have run the request.
const (
	Unsent     Cause = iota // the request has not reached the engine
	Unrouted                // a router has got no answer from an engine, most likely because it could not connect
	Overloaded              // status 503 or 429
	TurnedAway              // vLLM's fault tolerance had already paused the engine
	Refused                 // the instance works, but cannot continue this stream
	Mismatched              // the prefiller and the decoder had different versions of the weights
	Drilled                 // the proxy has cut the stream on purpose
	Aborted                 // the engine has ended the request, as it does when it shuts down

	Other     // any other error or invalid answer
	Abandoned // the proxy has given up a move
	Errored   // status 500 within the stream
	Stalled   // the attempt's Patience has run out
	Faulted   // vLLM's fault tolerance has aborted the request
	Broken    // the connection has broken, the engine has said that it is dead, or its run has ended
)

// Strikes reports whether a failure with this cause counts against its instance at once.
func (c Cause) Strikes() bool {
	return !slices.Contains([]Cause{Refused, Mismatched, Drilled, Abandoned, Errored}, c)
}

// AllRanks is the Rank of a failure that concerns a whole instance.
const AllRanks = -1

// Target is an instance, or one of its data-parallel ranks.
type Target struct {
	Instance *liveness.Instance
	Rank     int
}

// Failure describes a failed attempt.
type Failure struct {
	Cause   Cause
	Targets []Target      // the one that has failed, and then its partner if that may be at fault
	Tokens  int           // the tokens of the stream so far
	Ran     time.Duration // for how long tokens have arrived; without a stream, the attempt's whole time
	Server  string        // the process behind a router that had the attempt, if it is known and has kept the connection
	Cramped bool          // the instance has refused the stream for lack of room
	Returns bool          // instances of this kind are worth waiting for, even before the answer has begun
}
