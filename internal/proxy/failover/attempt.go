package failover

import (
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
	Joint    bool // the prefiller answers only when the decoder has the KV blocks; the driver sets it

	Purpose            Purpose
	Decoder, Prefiller *liveness.Instance // Prefiller is nil if the decoder does both phases

	clock
	generated                time.Time // when it got its first token
	decoderRun, prefillerRun int
	phase                    phase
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
	a.clock, a.decoderRun, a.phase = r.newClock(now), decoder.Run(), queued
	decoder.Sent++
	decoder.Open++
	r.charges.place(decoder)
	if prefiller != nil {
		a.prefillerRun, a.phase = prefiller.Run(), prefilling
		prefiller.Open++
		r.charges.place(prefiller)
	}
	for _, in := range [...]*liveness.Instance{decoder, prefiller} {
		if in != nil && r.fellows != nil {
			r.fellows[in]++
		}
	}
	r.fellows = nil
	return a
}

// Prefilled records that the prefiller has answered.
func (a *Attempt) Prefilled() {
	if a.phase == prefilling {
		a.phase = queued
		a.Prefiller.Open--
		a.admit(a.Prefiller)
	}
}

// Generating records the first new token of a streamed attempt.
func (a *Attempt) Generating(now time.Time) {
	a.Prefilled()
	if a.phase == queued {
		a.phase, a.generated = streaming, now
		a.Decoder.Streaming++
		a.admit(a.Decoder)
	}
}

// admit records that the attempt has come through a queue. Only new requests wait their turn there.
func (a *Attempt) admit(in *liveness.Instance) {
	if a.Purpose == Start {
		in.Admitted = liveness.Latest(in.Admitted, a.sent)
	}
}

// Close records the end of the attempt.
func (a *Attempt) Close() {
	if a.phase == prefilling {
		a.Prefiller.Open--
	}
	if a.phase == streaming {
		a.Decoder.Streaming--
	}
	if a.phase != closed {
		a.Decoder.Open--
	}
	a.phase = closed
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
	Unrouted                // a router has not reached an engine, perhaps after attempts of its own
	Overloaded              // status 503 or 429
	Denied                  // the instance has refused the proxy's own API key
	TurnedAway              // vLLM's fault tolerance had already paused the engine
	Refused                 // the instance works, but cannot continue this stream
	Mismatched              // the prefiller and the decoder had different versions of the weights
	Drilled                 // the proxy has cut the stream on purpose
	Aborted                 // the engine has ended the request, as it does when it shuts down

	Other     // any other error or invalid answer
	Abandoned // the proxy has given up a move
	Errored   // status 500 within the stream
	Ambiguous // a router has ended the attempt, and that can be its own timeout or its engine's death
	Stalled   // the attempt's Patience has run out
	Lost      // the heartbeats have stopped
	Faulted   // vLLM's fault tolerance has aborted the request
	Broken    // the connection has broken, the engine has said that it is dead, or its run has ended
)

// blameless reports whether a failure with this cause says nothing against its instance.
func (c Cause) blameless() bool {
	switch c {
	case Denied, Refused, Mismatched, Drilled, Abandoned:
		return true
	}
	return false
}

// AllRanks is the Rank of a failure that concerns a whole instance.
const AllRanks = liveness.AllRanks

// Target is an instance, or one of its data-parallel ranks.
type Target struct {
	Instance *liveness.Instance
	Rank     int
}

// Failure describes a failed attempt.
type Failure struct {
	Cause   Cause
	Targets []Target      // the one that has failed, and then its partner if that may be at fault
	Rank    int           // the rank of the first target that had the attempt; AllRanks if it has only one
	Tokens  int           // the tokens of the stream so far
	Ran     time.Duration // for how long tokens have arrived; without a stream, the attempt's whole time
	Server  string        // the process behind a router that had the attempt, if it is known and has kept the connection
	Cramped bool          // the instance has refused the stream for lack of room
	Returns bool          // instances of this kind are worth waiting for, even before the answer has begun
}
