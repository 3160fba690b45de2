package failover

import (
	"slices"
	"time"

	"github.com/serry-project/serry/internal/proxy/liveness"
)

// charge is an incident of which the request may be the cause.
type charge struct {
	*liveness.Incident
	at        time.Time
	server    string // Failure.Server
	prefiller bool   // the instance was the attempt's prefiller
	presumed  bool   // it counts even if the instance survives
	doubtful  bool   // it may have been a router's timeout or a queue, so it limits the attempts, and brands no request

	// unproven is when a move was abandoned on an instance that reports no steps. Its checks pass even if the move has hung it.
	unproven time.Time
}

// mayHideHang reports whether the instance of an abandoned move has generated no token since.
func (c charge) mayHideHang() bool {
	return !c.unproven.IsZero() && !c.Instance.LastToken().After(c.unproven)
}

// counts reports whether the charge is a crash. pending is the result for one that is still open.
func (c charge) counts(pending bool) bool {
	switch c.Verdict {
	case liveness.Pending:
		return c.presumed || pending
	case liveness.Survived:
		return c.presumed
	}
	return c.Verdict == liveness.Crashed
}

// charges are a request's charges, oldest first.
type charges []charge

func (all *charges) add(c charge) {
	*all = append(slices.DeleteFunc(*all, func(c charge) bool { return !c.counts(true) && !c.mayHideHang() }), c)
}

// presumeHangs counts the moves that may have hung their targets, now that the stream's own instance has failed too.
func (all charges) presumeHangs() {
	for i, c := range all {
		all[i].presumed = c.presumed || c.mayHideHang()
	}
}

// count returns the number of crashes. An outage counts once, except that an instance which fails again must have returned.
func (all charges) count(pending bool) (crashes int) {
	for n, c := range all {
		known, again := false, false
		for _, earlier := range all[:n] {
			if earlier.counts(pending) && earlier.Outage == c.Outage {
				known, again = true, again || earlier.Instance == c.Instance
			}
		}
		if c.counts(pending) && (!known || again) {
			crashes++
		}
	}
	return crashes
}

// doubtful reports whether one of the charges may have been no crash.
func (all charges) doubtful() bool {
	return slices.ContainsFunc(all, func(c charge) bool { return c.doubtful })
}

// presumes reports whether an incident counts as a crash whatever its verdict.
func (all charges) presumes(i *liveness.Incident) bool {
	return slices.ContainsFunc(all, func(c charge) bool { return c.Incident == i && c.presumed })
}

// deaths returns the charges whose instances have died or hung, or may yet turn out to have.
func (all charges) deaths() charges {
	var deaths charges
	for _, c := range all {
		if open := c.Verdict == liveness.Pending; !c.Instance.Router && (open || c.Verdict == liveness.Crashed) {
			c.presumed = false
			deaths = append(deaths, c)
		}
	}
	return deaths
}

// knows reports whether a server behind a router has counted already. A router may choose a hung one again.
func (all charges) knows(server string) bool {
	return server != "" && slices.ContainsFunc(all, func(c charge) bool { return c.presumed && c.server == server })
}

// shares reports whether the request has already met an incident's outage on another instance.
func (all charges) shares(i *liveness.Incident) bool {
	return slices.ContainsFunc(all, func(c charge) bool {
		return c.counts(true) && c.Outage == i.Outage && c.Instance != i.Instance
	})
}

// placing returns the tally of the request's latest outage, or nil, and the request's key in it for an instance.
func (all charges) placing(in *liveness.Instance) (map[liveness.Placing]int, liveness.Placing) {
	for _, c := range slices.Backward(all) {
		if c.counts(true) {
			return c.Outage.Placed, liveness.Placing{Instance: in, Crashes: all.count(true)}
		}
	}
	return nil, liveness.Placing{}
}

func (all charges) place(in *liveness.Instance) {
	if placed, key := all.placing(in); placed != nil {
		placed[key]++
	}
}

func (all charges) crowd(in *liveness.Instance) int {
	placed, key := all.placing(in)
	return placed[key]
}

// LifetimeFactor times MaxCrashes is the limit on a request's crashes in all, including those that were cleared.
const LifetimeFactor = 3

// clearCharges takes the crashes before an attempt off the count, because the attempt has generated tokens for a long
// time. A request that had caused them would have caused the next one at once.
func (r *Request) clearCharges(a *Attempt) {
	before := r.crashes(false)
	r.charges = slices.DeleteFunc(r.charges, func(c charge) bool { return !c.at.After(a.sent) })
	r.Elsewhere, r.inherited = 0, false
	r.cleared += max(before-r.crashes(false), 0)
}

func (r *Request) crashes(pending bool) int { return r.Elsewhere + r.charges.count(pending) }

// atLimit reports whether the request may crash no further instance. If pending is true, it assumes the worst verdicts.
func (r *Request) atLimit(pending bool) bool {
	crashes := r.crashes(pending)
	return r.MaxCrashes > 0 && (crashes >= r.MaxCrashes || r.cleared+crashes >= LifetimeFactor*r.MaxCrashes)
}

// Crashes returns how many crashes count against the request.
func (r *Request) Crashes() int { return r.crashes(false) }

// Dangerous reports whether a client must not repeat the failed request, because that would take it beyond MaxCrashes.
func (r *Request) Dangerous() bool { return r.MaxCrashes > 0 && 2*r.crashes(false)-1 >= r.MaxCrashes }

// Cautious reports whether the request has met two deaths without a long run of tokens between them. If pending is true,
// it assumes that undecided instances have died.
func (r *Request) Cautious(pending bool) bool {
	return r.inherited || r.Deadly(pending)
}

// Deadly is Cautious without regard to an earlier, equal request.
func (r *Request) Deadly(pending bool) bool {
	return r.MaxCrashes > 0 && len(r.charges) >= 2 && r.charges.deaths().count(pending) >= 2
}

// Inherit makes a new request Cautious, because an equal one has just failed as Deadly. Not every client obeys the advice
// not to retry.
func (r *Request) Inherit(now time.Time) { r.inherited, r.failed = true, now }

// Spares reports whether a Cautious request must not use an instance, because no other one would be left if it died too.
// others are the instances of the same role that would outlive it. Only those count that have worked since the last
// death, because the instances of one host die at about the same time.
func (r *Request) Spares(in *liveness.Instance, prefiller bool, others []*liveness.Instance) bool {
	endangered := slices.ContainsFunc(r.charges.deaths(), func(c charge) bool { return c.prefiller == prefiller })
	endangered = endangered || r.inherited && !prefiller && !in.Router
	works := func(in *liveness.Instance) bool { return in.WorksSince(r.failed) }
	return endangered && !(works(in) && slices.ContainsFunc(others, works))
}

// maxStreamErrors ends a stream that gains a token before each of its errors.
const maxStreamErrors = 8

// streamError is a status 500 within a stream, which is either the request's fault or an instance's.
type streamError struct {
	incidents []*liveness.Incident
	tokens    int
}

// streamErrors are a request's stream errors, oldest first.
type streamErrors []streamError

// own reports whether the errors are the request's own. If pending is true, it assumes that undecided instances survive.
func (all streamErrors) own(pending bool) bool {
	failed := func(i *liveness.Incident) bool {
		return i.Verdict != liveness.Survived && (i.Verdict != liveness.Pending || !pending)
	}
	total, atLastToken := 0, 0
	for _, e := range all {
		if slices.ContainsFunc(e.incidents, failed) {
			continue
		}
		total++
		if e.tokens == all[len(all)-1].tokens {
			atLastToken++
		}
	}
	return atLastToken >= 2 || total >= maxStreamErrors
}
