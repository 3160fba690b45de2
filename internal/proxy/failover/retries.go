package failover

import (
	"time"

	"github.com/serry-project/serry/internal/proxy/liveness"
)

// How often the proxy's key may be refused. Behind a router, each attempt guesses which key its engine has.
const (
	maxDenials       = 3
	maxRouterDenials = 16
)

// retries counts the failures that use up Limits.Retries before the client has part of the answer. Those are the
// failures that the request itself may have caused without harming an instance. Limits.MaxCrashes bounds the others.
type retries struct {
	spent     bool                 // no further attempt is allowed
	certain   int                  // the failures that count whatever becomes of their instances
	undecided []*liveness.Incident // those that count if their instances survive

	overloads, denials int
	denied             bool // denials has reached its limit
}

// countRetry records a failure before the answer has begun. incident is that of the instance which has failed.
func (r *Request) countRetry(now time.Time, f Failure, incident *liveness.Incident) {
	t, in := &r.retries, incident.Instance
	paused := f.Cause == Faulted || f.Cause == TurnedAway || f.Cause == Mismatched
	returns := f.Returns && f.Cause != Denied
	if paused || returns && (f.Cause != Unsent || !r.Waits()) {
		r.deadline = now.Add(r.Stall)
	}
	switch {
	case r.Retries == 0:
		t.spent = true
	// The request may have crashed an engine, and the client's own retries would multiply the proxy's.
	case f.Cause == Ambiguous && r.Stage == Unanswered:
		t.spent = true
	case f.Cause == Denied:
		t.denials++
		t.denied = t.denials >= maxRouterDenials || t.denials >= maxDenials && !in.Router
	case f.Cause == Overloaded:
		t.overloads++
	case paused, f.Cause == Unsent, in.Stopping():
	case r.MaxCrashes == 0 && r.charges.shares(incident): // each rank of a dying group fails the request
	case r.MaxCrashes == 0:
		t.certain++
	case r.charges.presumes(incident) && in.Router:
	case in.Router:
		t.certain++
	default:
		t.undecided = append(t.undecided, incident)
	}
}

// used returns how many retries the request has used. If pending is true, it assumes that undecided instances survive.
func (t *retries) used(pending bool) int {
	n := t.certain
	for _, i := range t.undecided {
		if i.Verdict == liveness.Survived || i.Verdict == liveness.Pending && pending {
			n++
		}
	}
	return n
}

// exhausted reports whether the request must not start again.
func (r *Request) exhausted(pending bool) bool {
	return r.Stage < Answered && (r.retries.spent || r.retries.used(pending) > r.Retries)
}

// turnedDown reports whether the request may now go only to instances that have not declined it. Those that decline do
// no work, so their number does not keep the request from one that would take it.
func (r *Request) turnedDown() bool { return r.overloaded() || r.Stage < Answered && r.retries.denied }

// overloaded reports whether the request has used its retries on instances without room.
func (r *Request) overloaded() bool {
	t := &r.retries
	return r.Stage < Answered && t.overloads > 0 && t.used(false)+t.overloads > r.Retries
}

// shunsFull reports whether the request leaves alone an instance that others have found full. Until then it may try
// some, because room may have come free: a new request has its retries, and a stream has one attempt in each round.
//
// A mark that expires while a new request goes from refusal to refusal still holds for that request. Otherwise all
// such requests would follow the expiring marks through the fleet together.
func (r *Request) shunsFull(now time.Time, in *liveness.Instance) bool {
	if !r.overloaded() {
		return r.Stage >= Answered && r.declinedInRound && in.Full(now)
	}
	if now.Sub(r.firstDeclined) < liveness.FullTime {
		return in.Full(r.firstDeclined)
	}
	return in.Full(now)
}
