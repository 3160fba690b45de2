package failover

import (
	"slices"
	"time"

	"github.com/serry-project/serry/internal/proxy/liveness"
)

// The shortest and the longest pause between two rounds of attempts.
const (
	minBackoff = 50 * time.Millisecond
	maxBackoff = 2 * time.Second
)

// Limits bound what a request may cost.
type Limits struct {
	Retries     int
	MaxCrashes  int           // 0 for no limit
	CrashWindow time.Duration // an attempt that breaks this soon counts as a crash, even if its instance survives
	Stall       time.Duration
}

// Stage is what the client has been sent.
type Stage uint8

// The stages.
const (
	Unanswered Stage = iota
	Opened           // status 200, and perhaps comments; an error must be an event
	Answered         // part of the answer; another attempt can only continue it
	Stranded         // the same, but its instance has failed, and no other one has taken over yet
)

// Step is what the driver must do next. All steps after Wait end the request with an error.
type Step uint8

// The steps.
const (
	Try        Step = iota
	Wait            // call Next again soon
	NoInstance      // no instance has taken the request
	Exhausted       // the request has used its retries
	Crashing        // the request has reached MaxCrashes
	OwnError        // the request fails on healthy instances
)

// Request is the state of one request. The driver sets the exported fields, and advances Stage as it writes to the client.
type Request struct {
	Limits
	Stage  Stage
	Jitter float64 // from 0 to 1, so that the streams of a dead instance do not all retry at once

	Elsewhere int // the crashes that an inner or outer proxy has counted against the request

	setbacks []setback
	charges  charges
	errors   streamErrors
	move     move

	unrouted  int                // the failures with that cause
	failures  int                // those that have used a retry, since the stream last got new tokens
	tokens    int                // the stream's tokens at its last failure, plus 1
	deadline  time.Time          // the request waits for an instance until then
	latest    *liveness.Incident // its last failure, until that has turned out to be a crash
	backoff   time.Duration
	nextRound time.Time
}

// setback is the latest failure of one target, which later attempts avoid.
type setback struct {
	Target
	incident *liveness.Incident
	cause    Cause
	run      int
	room     room
	retried  bool // a new round has begun since
}

// Fail records the failure of an attempt that was not part of a move.
func (r *Request) Fail(now time.Time, a *Attempt, f Failure) {
	culprit := f.Targets[0].Instance
	again := slices.ContainsFunc(r.setbacks, func(s setback) bool { return s.Instance == culprit })
	incidents := r.record(now, a, f)
	r.latest = incidents[0]
	if f.Cause >= Other {
		r.charges.presumeHangs()
	}
	if f.Cause == Unrouted {
		r.unrouted++
	}
	if f.Cause == Errored {
		r.errors = append(r.errors, streamError{incidents: incidents, tokens: f.Tokens})
	}
	if r.Stage >= Answered {
		r.strand(now, f)
		return
	}
	// Each rank of a dying group fails the request, and that must not use up its retries.
	sameOutage := f.Cause == Unsent && culprit.Group.Shared || r.charges.shares(incidents[0])
	paused := f.Cause == Faulted || f.Cause == TurnedAway || f.Cause == Mismatched
	if free := paused || sameOutage && !again; !free || r.Retries == 0 {
		r.failures++
	}
	if paused || f.Returns {
		r.deadline = now.Add(r.Stall)
	}
}

// record reports a failure to its instances, and returns an incident for each target.
func (r *Request) record(now time.Time, a *Attempt, f Failure) (incidents []*liveness.Incident) {
	for n, target := range f.Targets {
		in := target.Instance
		incident := a.report(now, in)
		incidents = append(incidents, incident)
		r.setbacks = slices.DeleteFunc(r.setbacks, func(s setback) bool { return s.Target == target })
		r.setbacks = append(r.setbacks, setback{Target: target, incident: incident, cause: f.Cause, run: in.Run(), room: roomAfter(a, f)})
		if f.Cause >= Other && !in.Stopping() {
			c := charge{Incident: incident, server: f.Server, presumed: n == 0 && r.presumesCrash(a, f)}
			if f.Cause == Abandoned && in.ReportedStep().IsZero() {
				c.unproven = now
			}
			if c.presumed || !in.Router { // no verdict on a router says anything about its engines
				r.charges.add(c)
			}
		}
	}
	culprit := f.Targets[0].Instance
	if f.Cause == Stalled {
		culprit.Stalled(now)
	}
	if f.Cause.Strikes() {
		culprit.Strike(now)
	}
	return incidents
}

// presumesCrash reports whether a failure counts against the request even if the instance survives.
func (r *Request) presumesCrash(a *Attempt, f Failure) bool {
	if a.Decoder.Router {
		return f.Cause >= Errored && !r.charges.knows(f.Server)
	}
	unexplained := a.generated || a.Decoder.ReportedStep().IsZero() // otherwise it has only been queued
	mayHideHang := r.Stage >= Answered && a.Purpose <= Continue && unexplained
	looksFatal := f.Cause >= Faulted || f.Cause == Stalled && mayHideHang
	return looksFatal && f.Ran < r.CrashWindow
}

// strand sets the time for which a stream looks for another instance.
func (r *Request) strand(now time.Time, f Failure) {
	r.Stage = Stranded
	switch {
	case f.Tokens >= r.tokens:
		r.seekRoom()
		r.tokens, r.failures, r.backoff, r.nextRound = f.Tokens+1, 0, 0, time.Time{}
		r.deadline = now.Add(r.Stall)
	case f.Cause == Refused || f.Cause == Overloaded, f.Cause == TurnedAway || f.Cause == Unrouted:
	case r.failures < r.Retries: // the attempt may have taken most of the time
		r.failures++
		r.deadline = now.Add(r.Stall)
	}
}

// Next decides whether the request makes an attempt now.
func (r *Request) Next(now time.Time) Step {
	if r.Waits() && r.latest != nil && r.latest.Verdict >= liveness.Crashed { // the time on a broken instance is not the request's
		r.latest, r.deadline = nil, now.Add(r.Stall)
	}
	switch {
	case r.reaches(r.crashes(false)):
		return Crashing
	case r.errors.own(false):
		return OwnError
	case r.reaches(r.crashes(true)), r.errors.own(true):
		if r.Waits() {
			r.deadline = now.Add(r.Stall)
		}
		return Wait
	case r.Stage < Answered && r.failures > r.Retries:
		return Exhausted
	}
	return Try
}

func (r *Request) crashes(pending bool) int { return r.Elsewhere + r.charges.count(pending) }

func (r *Request) reaches(crashes int) bool { return r.MaxCrashes > 0 && crashes >= r.MaxCrashes }

// Crashes returns how many crashes count against the request.
func (r *Request) Crashes() int { return r.crashes(false) }

// Dangerous reports whether a client must not repeat the failed request, because that would take it beyond MaxCrashes.
func (r *Request) Dangerous() bool { return r.reaches(2*(r.crashes(false)+r.unrouted) - 1) }

// Waits reports whether the request waits for an instance if none is ready.
func (r *Request) Waits() bool { return !r.deadline.IsZero() }

// Prospect is what a request that has found no instance can hope for.
type Prospect uint8

// The prospects.
const (
	Unknown  Prospect = iota
	Resuming          // an instance that could serve it is paused, or waits for a partner with its weights
	Hopeless          // every instance has refused it, and no other one can appear
)

// Unplaced decides what follows when Next has returned Try, but no instance could be used.
func (r *Request) Unplaced(now time.Time, prospect Prospect) Step {
	if r.settleForLess() {
		return Wait
	}
	if prospect == Resuming { // the wait outlasts the pause, because a recovered pod takes some time to be listed again
		r.deadline = now.Add(r.Stall)
	}
	undecided := r.Waits() && r.latest != nil && r.latest.Verdict == liveness.Pending
	switch expired := !now.Before(r.deadline); {
	case prospect == Hopeless, expired && !undecided:
		return NoInstance
	case !expired:
		r.newRound(now)
	}
	return Wait
}

// newRound lets the request try again where it has failed, unless it is too early.
func (r *Request) newRound(now time.Time) {
	if now.Before(r.nextRound) {
		return
	}
	growth := r.backoff
	for i := range r.setbacks {
		r.setbacks[i].retried = true
		if r.setbacks[i].Instance.Router { // a round asks only one of its engines
			growth = r.backoff / 4
		}
	}
	r.backoff = min(max(r.backoff+growth, minBackoff), maxBackoff)
	r.nextRound = now.Add(time.Duration(float64(r.backoff) * (1 + r.Jitter) / 2))
}

// Stance says whether a request may use a target.
type Stance uint8

// The stances, from the best to the worst.
const (
	Allowed  Stance = iota
	Doubted         // only if no allowed target is ready: it may be about to fail
	Avoided         // only as a last resort: it has failed the request
	Barred          // not now
	Excluded        // not before it restarts
)

// Stance returns whether the next attempt may use a target that is ready.
func (r *Request) Stance(t Target) (stance Stance) {
	in := t.Instance
	if len(r.setbacks) > 0 && in.Slow() {
		stance = Doubted
	}
	for _, s := range r.setbacks {
		// A dead instance counts as ready until its next check. A request that can afford to wait does not spend an attempt on it.
		unchecked := s.incident.Verdict == liveness.Pending && (r.Waits() || r.Stage >= Answered)
		refuses := s.cause == Refused && s.run == in.Run() && !in.Router
		switch {
		case s.Instance != in:
			if s.Instance.Group == in.Group && s.incident.Verdict != liveness.Survived {
				stance = max(stance, Doubted)
			}
		case s.Rank != AllRanks && s.Rank != t.Rank:
		case refuses && !r.settlesFor(in):
			return Excluded
		case unchecked || r.Stage >= Answered && !s.retried:
			stance = max(stance, Barred)
		default:
			stance = max(stance, Avoided)
		}
	}
	return stance
}

// Crowd returns how many requests that are suspects of the same crashes have gone to an instance. Among targets of equal stance,
// the driver must prefer the least crowd.
func (r *Request) Crowd(in *liveness.Instance) int {
	if r.MaxCrashes == 0 {
		return 0
	}
	return r.charges.crowd(in)
}
