package liveness

import (
	"slices"
	"time"
)

// Verdict says what has become of an instance after an incident.
type Verdict uint8

// The verdicts.
const (
	Pending   Verdict = iota
	Survived          // it has made a step since
	Crashed           // it has died, hung or faulted
	Unrelated         // it was already stuck when it got the attempt, or has left the fleet
)

// Incident is an attempt's failure on an instance. The instance sets Verdict once.
type Incident struct {
	Instance *Instance
	Outage   *Outage
	Verdict  Verdict

	sent, at time.Time
}

// Report records the failure of an attempt that was sent at the given time, in the given run.
func (in *Instance) Report(now, sent time.Time, run int) *Incident {
	i := &Incident{Instance: in, Outage: in.fail(now), sent: sent, at: now}
	if run != in.run || in.Faulted() {
		i.Verdict = in.blame(i)
	} else {
		in.pending = append(in.pending, i)
	}
	return i
}

// fail returns the outage to which a failure of the instance belongs. A rank that its group has left behind in a recovery may be
// noticed much later, and that is no new failure. Until then it may be silent, or go on saying that it is paused.
func (in *Instance) fail(now time.Time) *Outage {
	if in.outage != nil && !in.outage.cured.IsZero() {
		return in.outage
	}
	active := Latest(in.LastStep(), Latest(in.paused, in.returned))
	for _, outage := range in.Group.cured {
		if outage.cured.Sub(active) > settleTime {
			return outage
		}
	}
	g := in.Group
	if g.outage == nil || in.returned.Sub(g.outage.onset) > 2*settleTime { // an instance that has started since did not stop then
		g.outage = &Outage{Placed: map[Placing]int{}, onset: active}
	}
	g.failed = now
	return g.outage
}

// Stalled records that an attempt has waited for the instance for Limits.Stall. Without a plugin, that causes a probe.
func (in *Instance) Stalled(now time.Time) { in.stalled = now }

// Remove records that the instance will not be checked again.
func (in *Instance) Remove() {
	for _, i := range in.pending {
		i.Verdict = Unrelated
	}
	in.verdicts += len(in.pending)
	in.state, in.pending = Dead, nil
	in.run++
}

// blame returns the verdict on an incident that the instance has not survived.
func (in *Instance) blame(i *Incident) Verdict {
	if in.state == Hung && !in.stuck.IsZero() && i.sent.Sub(in.stuck) > settleTime {
		return Unrelated
	}
	return Crashed
}

// judge gives the verdicts that the latest check allows. ended is true if that has ended the run, and previous is the time of the
// check before it.
func (in *Instance) judge(ended bool, previous time.Time) {
	c := &in.last
	var worked time.Time // the instance has worked after this time
	switch {
	case c.Answer == OK && in.detector.suspected.IsZero():
		worked = c.Began.Add(-c.Report.Silence)
	case c.Answer != OK && in.LastStep().After(previous): // earlier tokens may have come out of a buffer after the failure
		worked = previous
	}
	in.worked = Latest(in.worked, worked)
	undecided := len(in.pending)
	in.pending = slices.DeleteFunc(in.pending, func(i *Incident) bool {
		if ended || in.Faulted() {
			if in.Faulted() || in.LastStep().After(i.at) { // the instance's failure may be a later one than the attempt's
				i.Outage = in.outage
			}
			i.Verdict = in.blame(i)
		} else if worked.After(i.at) {
			i.Verdict = Survived
		}
		return i.Verdict != Pending
	})
	in.verdicts += undecided - len(in.pending)
}

// settleTime is the margin for comparing the times of an engine's steps with the proxy's own. It covers the tokens that are still
// on their way when an engine stops, and the resolution of the plugin's reports.
const settleTime = time.Second

// Group is a set of instances that may fail together. The zero value is ready.
type Group struct {
	Shared bool // it may have several members

	outage *Outage
	failed time.Time // the latest failure of that outage

	cured []*Outage // the latest ones that the group's fault tolerance has ended, oldest first
}

// resume ends the outage, because a member works again after a restart or a fault. from is the outage in which that
// member has failed. Its return from an earlier one says nothing about a failure that has only just happened.
func (g *Group) resume(now time.Time, from *Outage, faulted bool) {
	if faulted && from.cured.IsZero() {
		const kept = 16
		from.cured = now
		g.cured = append(g.cured[max(len(g.cured)-kept, 0):], from)
	}
	if from == g.outage || now.Sub(g.failed) >= SuspectTime {
		g.outage = nil
	}
}

// progress ends the outage if a member's latest token shows that the group has outlived it.
func (g *Group) progress(token time.Time) {
	if token.Sub(g.failed) > settleTime {
		g.outage = nil
	}
}

// Outage stands for all failures of a group until the group works again.
type Outage struct {
	Placed map[Placing]int // how many of the requests that it has hit went where

	onset time.Time // when its first instance was last known to work
	cured time.Time
}

// Placing is where a request went after so many crashes.
type Placing struct {
	Instance *Instance
	Crashes  int
}
