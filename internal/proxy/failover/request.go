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
	CrashWindow time.Duration // an attempt that breaks sooner counts as a crash; tokens for this long clear the count
	Stall       time.Duration // for an attempt without a token, and for the search for an instance
	Silence     time.Duration // for an attempt without a heartbeat, once it has had one
}

// Stage is what the client has been sent.
type Stage uint8

// The stages.
const (
	Unanswered Stage = iota
	Opened           // status 200, and perhaps comments; an error must be an event
	Answered         // part of the answer, or the driver holds one back; another attempt continues it
	Stranded         // the same, but its instance has failed, and no other one has taken over yet
)

// Step is what the driver must do next. All steps after Wait end the request with an error.
type Step uint8

// The steps.
const (
	Try        Step = iota
	Wait            // add the request to the Waiters
	NoInstance      // no instance has taken the request
	Exhausted       // the request has used its retries, and the client gets its last error
	Crashing        // the request has reached MaxCrashes
	OwnError        // the request fails on healthy instances
)

// Request is the state of one request. The driver sets the exported fields, and advances Stage as it writes to the client.
type Request struct {
	Limits
	Stage  Stage
	Jitter float64 // from 0 to 1, so that the streams of a dead instance do not all retry at once

	Elsewhere int // the crashes that an inner or outer proxy has counted against the request

	setbacks  []setback
	charges   charges
	cleared   int  // the crashes that new tokens have taken off the count
	inherited bool // see Inherit
	errors    streamErrors
	accused   []Target // those that get a strike if the request succeeds elsewhere
	retries   retries
	lost      lostHost
	move      move
	stranding stranding

	failed    time.Time          // when an attempt last failed
	renewals  int                // how often the deadline was renewed since the stream last got new tokens
	tokens    int                // the stream's tokens at its last failure, plus 1
	deadline  time.Time          // the request waits for an instance until then
	latest    *liveness.Incident // its last failure, until that has turned out to be a crash
	backoff   time.Duration
	nextRound time.Time

	fellows map[*liveness.Instance]int // where the requests went with which it has waited; nil after its next attempt

	declined        time.Time // when an instance last had no room for it
	firstDeclined   time.Time // when that run of refusals began
	declinedInRound bool
	excused         bool // its present wait does not count towards the deadline
	reopened        bool // the latest step has allowed an instance that was barred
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
	if !a.generated.IsZero() && f.Ran >= r.CrashWindow {
		r.clearCharges(a)
	}
	incidents := r.record(now, a, f)
	r.latest = incidents[0]
	r.lost.note(a, f.Cause)
	if f.Cause >= Other {
		r.charges.presumeHangs()
	}
	if f.Cause == Errored {
		r.errors = append(r.errors, streamError{incidents: incidents, tokens: f.Tokens})
	}
	if r.Stage == Answered {
		r.stranding = stranding{f, incidents[0]}
	}
	if r.Stage >= Answered {
		r.strand(now, f)
	} else {
		r.countRetry(now, f, incidents[0])
	}
}

// stranding is the failure that has last taken an answer from its instance.
type stranding struct {
	Failure
	incident *liveness.Incident
}

// StartAgain gives up the continuation of a stranded answer of which the client has got nothing. The failure then
// counts as it would have before the first token, and instances that have refused the continuation may be used.
func (r *Request) StartAgain(now time.Time) {
	r.Stage, r.tokens, r.errors = Unanswered, 0, nil
	r.deadline, r.backoff, r.nextRound = time.Time{}, 0, time.Time{}
	r.setbacks = slices.DeleteFunc(r.setbacks, func(s setback) bool { return s.cause == Refused })
	r.countRetry(now, r.stranding.Failure, r.stranding.incident)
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
			c := charge{Incident: incident, at: now, server: f.Server, prefiller: in == a.Prefiller}
			c.presumed = n == 0 && r.presumesCrash(a, f)
			mayBeQueued := f.Cause == Stalled && a.generated.IsZero() && !a.told
			c.doubtful = in.Router && (f.Cause == Ambiguous || mayBeQueued)
			r.failed = now
			if f.Cause == Abandoned && in.ReportedStep().IsZero() {
				c.unproven = now
			}
			if c.presumed || !in.Router { // no verdict on a router says anything about its engines
				r.charges.add(c)
			}
		}
	}
	culprit := f.Targets[0].Instance
	switch accused := (Target{culprit, f.Rank}); {
	case f.Cause == Unsent:
		culprit.Strike(now, f.Rank)
	case !f.Cause.blameless() && !slices.Contains(r.accused, accused):
		r.accused = append(r.accused, accused)
	}
	if f.Cause == Overloaded {
		culprit.Declined(now)
		if now.Sub(r.declined) > liveness.FullTime {
			r.firstDeclined = now
		}
		r.declined, r.declinedInRound = now, true
	}
	if f.Cause == Stalled {
		culprit.Stalled(now)
	}
	return incidents
}

// presumesCrash reports whether a failure counts against the request even if the instance survives.
func (r *Request) presumesCrash(a *Attempt, f Failure) bool {
	if a.Decoder.Router {
		passedOn := f.Cause == Ambiguous && r.Stage == Unanswered
		return f.Cause >= Errored && !passedOn && !r.charges.knows(f.Server)
	}
	// Without a token from an instance that reports its steps, the attempt has only been queued.
	unexplained := !a.generated.IsZero() || a.Decoder.ReportedStep().IsZero()
	mayHideHang := r.Stage >= Answered && a.Purpose <= Continue && unexplained
	silent := f.Cause == Stalled || f.Cause == Lost
	looksFatal := f.Cause >= Faulted || silent && mayHideHang
	return looksFatal && f.Ran < r.CrashWindow
}

// Succeeded records that the request has got a new token, or its whole answer, from the given targets. That shows that
// its earlier errors elsewhere were not its own fault. It reports whether any of those now counts against an instance.
// The error of an instance that has restarted since does not.
func (r *Request) Succeeded(now time.Time, on ...Target) (struck bool) {
	for _, t := range r.accused {
		restarted := func(s setback) bool { return s.Instance == t.Instance && s.run != t.Instance.Run() }
		if !slices.Contains(on, t) && !slices.ContainsFunc(r.setbacks, restarted) {
			t.Instance.Strike(now, t.Rank)
			struck = true
		}
	}
	r.accused = nil
	return struck
}

// strand sets the time for which a stream looks for another instance.
func (r *Request) strand(now time.Time, f Failure) {
	r.Stage = Stranded
	switch {
	case f.Tokens >= r.tokens:
		r.seekRoom()
		r.tokens, r.renewals, r.backoff, r.nextRound = f.Tokens+1, 0, 0, time.Time{}
		r.deadline = now.Add(r.Stall)
	case f.Cause <= Refused && f.Cause != Unsent:
	case r.renewals < r.Retries: // the attempt may have taken most of the time
		r.renewals++
		r.deadline = now.Add(r.Stall)
	}
}

// Next decides whether the request makes an attempt now.
func (r *Request) Next(now time.Time) Step {
	if r.excused {
		r.deadline = now.Add(r.Stall)
	}
	r.excused, r.reopened = false, false
	if r.Waits() && r.latest != nil && r.latest.Verdict >= liveness.Crashed { // the time on a broken instance is not the request's
		r.latest, r.deadline = nil, now.Add(r.Stall)
	}
	switch {
	case r.atLimit(false) && r.charges.doubtful():
		return Exhausted
	case r.atLimit(false):
		return Crashing
	case r.errors.own(false):
		return OwnError
	case r.atLimit(true), r.errors.own(true):
	case r.exhausted(false):
		return Exhausted
	case !r.exhausted(true):
		return Try
	}
	r.excused = r.Waits()
	return Wait
}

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
		r.reopened = true
		return Wait
	}
	if prospect == Resuming { // the wait outlasts the pause, because a recovered pod takes some time to be listed again
		r.deadline, r.excused = now.Add(r.Stall), true
	}
	undecided := r.Waits() && r.latest != nil && r.latest.Verdict == liveness.Pending
	seeksSpare := r.Cautious(true) && now.Sub(r.failed) < r.Stall
	switch expired := !now.Before(r.deadline) && !seeksSpare; {
	case prospect == Hopeless:
		return NoInstance
	case r.turnedDown() && prospect != Resuming && !seeksSpare:
		return Exhausted
	case expired && !undecided:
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
	r.declinedInRound = false
	for i := range r.setbacks {
		r.reopened = r.reopened || !r.setbacks[i].retried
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
	Allowed Stance = iota
	Crowded        // only if no allowed target is ready: it was full a moment ago
	Doubted        // only if no better target is ready: it may be about to fail
	Avoided        // only as a last resort: it has failed the request
	Barred         // not now
)

// Stance returns whether the next attempt may use a target that is ready.
func (r *Request) Stance(now time.Time, t Target) (stance Stance) {
	in := t.Instance
	switch {
	case r.Refuser(in), r.shunsFull(now, in):
		stance = Barred
	case in.LooksHung(), in.Unready:
		stance = Doubted
	case in.Full(now):
		stance = Crowded
	}
	for _, s := range r.setbacks {
		// A dead instance counts as ready until its next check. A request that can afford to wait does not spend an attempt on it.
		unchecked := s.incident.Verdict == liveness.Pending && (r.Waits() || r.Stage >= Answered)
		declines := (s.cause == Overloaded || s.cause == Denied) && s.run == in.Run() && r.turnedDown()
		// An attempt that was never sent costs no retry, so only the rounds keep the request from repeating it at once.
		awaitsRound := !s.retried && (r.Stage >= Answered || s.cause == Unsent && s.run == in.Run())
		switch {
		case s.Instance != in:
			if s.Instance.Group == in.Group && s.incident.Verdict != liveness.Survived {
				stance = max(stance, Doubted)
			}
		case s.Rank != AllRanks && s.Rank != t.Rank:
		case unchecked, declines, awaitsRound:
			stance = max(stance, Barred)
		case s.cause == Unsent && s.run != in.Run(): // it was down, and has returned
		default:
			stance = max(stance, Avoided)
		}
	}
	return stance
}

// Refuser reports whether an instance has refused the stream, and must not get it again before it restarts.
func (r *Request) Refuser(in *liveness.Instance) bool {
	refused := func(s setback) bool { return s.Instance == in && s.cause == Refused && s.run == in.Run() }
	return !in.Router && slices.ContainsFunc(r.setbacks, refused) && !r.settlesFor(in)
}

// Crowd returns how many requests have gone to an instance that are suspects of the same crashes, or have waited with
// this one. Among targets of equal stance, the driver must prefer the least crowd.
func (r *Request) Crowd(in *liveness.Instance) int {
	if r.MaxCrashes == 0 {
		return r.fellows[in]
	}
	return r.fellows[in] + r.charges.crowd(in)
}
