package liveness

import "time"

// State is the fleet's verdict on an instance. The package comment has the transitions.
type State uint8

// The states.
const (
	Dead State = iota
	Hung
	Working
	Busy
	Paused
	Draining
)

func (s State) String() string {
	return [...]string{"dead", "hung", "working", "busy", "paused", "draining"}[s]
}

// Down reports whether requests must leave an instance in this state.
func (s State) Down() bool { return s == Dead || s == Hung }

const (
	maxMisses = 3

	// After MaxStrikes failed requests in a row, an instance is avoided for SuspectTime, even if it passes its checks.
	MaxStrikes  = 3
	SuspectTime = 10 * time.Second

	// FullTime is how long an instance counts as full after it has declined a request, unless it finishes one.
	FullTime = 3 * time.Second
)

// Limits are the times after which silence has a meaning.
type Limits struct {
	Stall time.Duration // for a step of the engine
	Check time.Duration // for the answer to a check or a probe
}

// Load counts this proxy's attempts on an instance. Package failover keeps it up to date.
type Load struct {
	Sent      int // all attempts so far
	Open      int // those that wait for more from the instance
	Streaming int // those of the open ones that have got a token from it
	Moves     int // the share of the limit on moves that its departing streams have taken

	Admitted time.Time // when the newest request was sent that has come through its queue
}

// Instance is the state of one instance. The driver sets the exported fields, except for Load.
type Instance struct {
	Load
	Group    *Group // at first, a group of its own
	Leaving  bool   // an operator has drained it, or it is no longer listed
	Unlisted bool   // the latter; DNS also drops a pod that fails its readiness probe
	Unready  bool   // its pod fails its readiness probe, which shows no intent to remove it
	Router   bool   // it hides many engines, whose failures it survives

	limits   Limits
	state    State
	run      int
	last     Check
	report   Report // the latest one of this run
	detector Detector
	mute     time.Duration // how long its streams had been without a token at the latest check

	misses, failures int       // the misses in a row, and those of them that were not merely late
	firstMiss        time.Time // when the first of them ended
	paused, stalled  time.Time // when it was last seen paused, and when a request last stalled on it
	returned         time.Time // when it last began to work, after a start or a fault
	queued           time.Time // the latest check that has not found its queue empty
	worked           time.Time // it is known to have worked after this time
	stuck            time.Time // if it is Hung, a time by which it had stopped; zero if none is known

	outage       *Outage // the one in which it has died, hung or faulted; nil once it works again
	pending      []*Incident
	verdicts     int // how many incidents have left pending
	fullUntil    time.Time
	strikes      int
	suspectUntil time.Time
	suspectRanks map[int]time.Time // until when each data-parallel rank is avoided
}

// New returns an instance that has not been checked yet.
func New(limits Limits) *Instance {
	return &Instance{Group: &Group{}, limits: limits, detector: Detector{Limit: limits.Stall, ProbeTime: limits.Check}}
}

// State returns the latest verdict.
func (in *Instance) State() State { return in.state }

// Run returns a number that changes whenever a run ends.
func (in *Instance) Run() int { return in.run }

// Observe takes the outcome of a check, and reports whether to send a probe now.
func (in *Instance) Observe(c Check) (probe bool) {
	before, faulted, previous := in.state, in.Faulted(), in.last.Now
	in.last = c
	if c.Answer != OK && faulted { // an overdue answer lacks the status of the fault tolerance
		c.Report.Claim = SaysFaulted
	}
	if !c.Report.At.IsZero() {
		in.report = c.Report
	}
	in.mute = 0
	if in.Streaming > 0 {
		in.mute = c.Now.Sub(c.Progress)
	}
	if !c.HasLoad || c.Waiting > c.Deferred {
		in.queued = c.Now
	}
	if c.Answer == OK {
		in.state, probe = in.passed(c)
	} else {
		in.state = in.missed(c)
	}
	if in.state == Paused || before == Paused {
		in.paused = c.Now
	}
	ended := !before.Down() && (in.state.Down() || c.Restarted)
	if ended {
		in.run++
	}
	if ended || in.Faulted() && !faulted {
		in.outage = in.fail(c.Now)
	}
	in.judge(ended, previous)
	returned := before.Down() || faulted || c.Restarted
	if returned && in.state == Working {
		in.strikes, in.suspectUntil, in.suspectRanks, in.returned = 0, time.Time{}, nil, c.Now
		in.fullUntil = time.Time{}
		in.Group.resume(c.Now, in.outage, faulted)
	} else if in.state == Working {
		in.Group.progress(c.Progress)
	}
	if in.state == Working {
		in.outage = nil
	}
	return probe
}

// passed returns the state after a check that has passed.
func (in *Instance) passed(c Check) (state State, probe bool) {
	in.misses, in.failures = 0, 0
	switch c.Report.Claim {
	case SaysDead:
		return Dead, false
	case SaysPaused, SaysFaulted:
		in.detector.idle, in.detector.suspected = c.Now, time.Time{}
		return Paused, false
	}
	hung := false
	if c.VLLM || c.Report.HasSteps {
		hung, probe = in.detector.Observe(Observation{
			Now: c.Now, Progress: c.Progress, Stalled: in.stalled, Probe: c.Probe,
			Reported: c.Report.HasSteps, Silence: c.Report.Silence, Watched: c.Counted && in.Open > 0,
		})
	}
	switch {
	case hung && in.state != Hung:
		in.stuck = in.ReportedStep()
		return Hung, probe
	case hung:
		return Hung, probe
	case c.Report.Claim == SaysDraining:
		return Draining, false
	}
	return Working, probe
}

// missed returns the state after a check that was late or has failed.
func (in *Instance) missed(c Check) State {
	if in.misses == 0 {
		in.firstMiss = c.Now
	}
	in.misses++
	if c.Answer != Late {
		in.failures++
	}
	failing := c.Answer == Refused || in.failures >= maxMisses
	switch claim := in.report.Claim; {
	case in.state.Down(), failing && in.Open == 0:
		return Dead
	case in.misses >= maxMisses && in.lifeless(c):
		return Dead
	case claim == SaysPaused || claim == SaysFaulted:
		return Paused
	case failing || claim == SaysDraining:
		return Draining
	case in.misses >= maxMisses:
		return Busy
	}
	return in.state
}

// lifeless applies rules 2 to 4 of the package comment to an instance that keeps missing its checks.
func (in *Instance) lifeless(c Check) bool {
	quiet := c.Now.Sub(in.lived())
	switch {
	case in.report.Claim != NoClaim:
		return quiet > in.limits.Stall && (c.Answer == Late || c.Answer == Unreachable)
	case quiet > in.limits.Stall:
		return true
	case c.Answer == Late:
		return false
	case c.Answer == BadStatus && c.VLLM && c.Progress.Before(in.firstMiss):
		return true
	}
	return (in.Streaming > 0 || c.Answer == Unreachable) && quiet >= in.limits.Check
}

// lived returns when the instance last showed life.
func (in *Instance) lived() time.Time {
	return Latest(in.last.Progress, in.report.At.Add(-in.report.Silence))
}

// Latest returns the later of two times.
func Latest(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// Ready reports whether the instance takes new requests.
func (in *Instance) Ready() bool {
	if in.state == Busy && !in.Leaving {
		step := in.LastStep()
		return step.After(in.firstMiss) && in.last.Now.Sub(step) < maxMisses*in.limits.Check
	}
	return in.state == Working && !in.Leaving
}

// Faulted reports whether vLLM's fault tolerance has paused the instance.
func (in *Instance) Faulted() bool { return in.state == Paused && in.report.Claim == SaysFaulted }

// Stopping reports whether the instance's end was announced, so that no request is to blame for it.
func (in *Instance) Stopping() bool {
	return in.Leaving && !in.droppedAsHung() || in.report.Claim == SaysDraining
}

// droppedAsHung reports whether a hang may be the reason why the instance is no longer listed.
func (in *Instance) droppedAsHung() bool { return in.Unlisted && in.report.HasSteps && in.LooksHung() }

// OwesVerdict reports whether an unlisted instance must still be checked, because a request may have hung it.
func (in *Instance) OwesVerdict() bool { return in.droppedAsHung() && len(in.pending) > 0 }

// Accepts reports whether the latest check could connect to the instance. A server that is merely blocked still does.
func (in *Instance) Accepts() bool { return in.last.Answer != Refused && in.last.Answer != Unreachable }

// Summary is what the requests that wait must learn of an instance.
type Summary struct {
	Standing
	Verdicts int       // it grows with each verdict
	Worked   time.Time // see WorksSince
}

// Standing is the part of a Summary that can concern any request.
type Standing struct {
	state                   State
	run                     int
	group                   *Group
	ready, leaving, faulted bool
}

// Summary returns the present one.
func (in *Instance) Summary() Summary {
	return Summary{Standing{in.state, in.run, in.Group, in.Ready(), in.Leaving, in.Faulted()}, in.verdicts, in.worked}
}

// LastPause returns the latest time at which the instance may have been paused.
func (in *Instance) LastPause(now time.Time) time.Time {
	if in.state == Paused {
		return now
	}
	return in.paused
}

// LastToken returns when the instance last gave any request a token, as of its latest check.
func (in *Instance) LastToken() time.Time { return in.last.Progress }

// ReportedStep returns the time of the engine's last step according to its plugin, or zero.
func (in *Instance) ReportedStep() time.Time {
	if !in.report.HasSteps {
		return time.Time{}
	}
	return in.report.At.Add(-in.report.Silence)
}

// Silence returns how long the engine had been stuck at its plugin's latest report, if there is one.
func (in *Instance) Silence() (silence time.Duration, reported bool) {
	return in.report.Silence, in.report.HasSteps
}

// LastStep returns the latest time at which the engine is known to have worked. A server's mere answer does not show that.
func (in *Instance) LastStep() time.Time { return Latest(in.LastToken(), in.ReportedStep()) }

// Queue returns the length of the engine's queue, if a check that began after since has read it.
func (in *Instance) Queue(since time.Time) (waiting int, known bool) {
	return in.last.Waiting, in.last.HasLoad && in.last.Began.After(since)
}

// LastQueue returns the latest time at which requests may have waited for room in the engine.
func (in *Instance) LastQueue() time.Time { return in.queued }

// WorksSince reports whether the instance takes requests, and has shown after t that it works. An instance that has
// just been killed counts as ready until its next check, but does not pass this test.
func (in *Instance) WorksSince(t time.Time) bool { return in.Ready() && in.worked.After(t) }

// AllRanks stands for a whole instance where a data-parallel rank is expected.
const AllRanks = -1

// Strike records that the instance has failed a request that was not at fault. An engine can stay healthy while one
// of its ranks is dead, so that rank is avoided at once.
func (in *Instance) Strike(now time.Time, rank int) {
	in.strikes++
	if in.strikes >= MaxStrikes {
		in.suspectUntil = now.Add(SuspectTime)
	}
	if rank == AllRanks {
		return
	}
	if in.suspectRanks == nil {
		in.suspectRanks = map[int]time.Time{}
	}
	in.suspectRanks[rank] = now.Add(SuspectTime)
}

// Served records that the instance has finished a request.
func (in *Instance) Served() { in.strikes, in.fullUntil = 0, time.Time{} }

// Declined records that the instance has had no room for a request. A router may choose another engine next time.
func (in *Instance) Declined(now time.Time) {
	if !in.Router {
		in.fullUntil = now.Add(FullTime)
	}
}

// Full reports whether a request has lately found no room on the instance.
func (in *Instance) Full(now time.Time) bool { return now.Before(in.fullUntil) }

// Suspect reports whether requests should go to a rank only if no other one is ready.
func (in *Instance) Suspect(now time.Time, rank int) bool {
	return in.state == Busy || now.Before(in.suspectUntil) || now.Before(in.suspectRanks[rank])
}

// LooksHung reports whether the engine's current step has taken so long that it may never end.
func (in *Instance) LooksHung() bool {
	limit := min(in.limits.Check, in.limits.Stall/2)
	if in.report.HasSteps {
		return in.report.Silence >= limit
	}
	return !in.Router && (in.mute >= limit || !in.detector.suspected.IsZero())
}
