package failover

import (
	"maps"
	"slices"
	"time"

	"github.com/serry-project/serry/internal/proxy/liveness"
)

// charge is an incident of which the request may be the cause.
type charge struct {
	*liveness.Incident
	server   string // Failure.Server
	presumed bool   // it counts even if the instance survives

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

// maxStreamErrors ends a stream that gains a token before each of its errors.
const maxStreamErrors = 8

// streamError is a status 500 within a stream, which is either the request's fault or an instance's.
type streamError struct {
	incidents []*liveness.Incident
	tokens    int
	overcome  bool // a later attempt has generated the next token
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

// overcome counts the errors against their instances, now that the stream has got past them.
func (all streamErrors) overcome(now time.Time) {
	for i, e := range all {
		if !e.overcome {
			all[i].overcome = true
			e.incidents[0].Instance.Strike(now)
		}
	}
}

// QuarantineTime is how long a request that has reached MaxCrashes is refused.
const QuarantineTime = 5 * time.Minute

// Digest identifies a request's route, body and API key.
type Digest [32]byte

// Quarantine holds the requests that have reached MaxCrashes, because not every client obeys the advice not to retry. The crashes
// of equal requests do not add up: a rollout sends many, and one death hits them all. The zero value is ready.
type Quarantine struct {
	until map[Digest]time.Time
	last  time.Time
}

// Add refuses a request from now on.
func (q *Quarantine) Add(now time.Time, d Digest) {
	if q.Empty(now) {
		q.until = map[Digest]time.Time{}
	}
	maps.DeleteFunc(q.until, func(_ Digest, until time.Time) bool { return until.Before(now) })
	q.last = now.Add(QuarantineTime)
	q.until[d] = q.last
}

// Empty reports whether no request is refused, so that the driver need not compute a digest.
func (q *Quarantine) Empty(now time.Time) bool { return !now.Before(q.last) }

// Holds reports whether a request is refused.
func (q *Quarantine) Holds(now time.Time, d Digest) bool { return now.Before(q.until[d]) }
