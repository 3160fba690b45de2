package failover

import (
	"slices"

	"github.com/serry-project/serry/internal/proxy/liveness"
)

// room says whether an instance that has refused a stream gets a second chance. An instance refuses a stream whose limit on tokens is
// above its own, although most answers end far earlier. A stranded stream that no other instance takes goes there all the same. If it
// reaches the smaller limit, the instance refuses it for good, and it is stranded again. A drain never puts a stream at that risk.
type room uint8

const (
	noChance room = iota
	tooSmall
	goodEnough
)

func roomAfter(a *Attempt, f Failure) room {
	if f.Cramped && !a.LessRoom {
		return tooSmall
	}
	return noChance
}

// settleForLess opens the instances that were too small to a stranded stream, and reports whether there are any.
func (r *Request) settleForLess() (found bool) {
	// The target of an abandoned move is barred only until its verdict and the next round. So is a restarted instance.
	opensSoon := func(s setback) bool {
		innocent := s.cause == Abandoned || s.run != s.Instance.Run() && s.Instance.Ready()
		return innocent && (!s.retried || s.incident.Verdict == liveness.Pending)
	}
	if slices.ContainsFunc(r.setbacks, opensSoon) {
		return false
	}
	for i := range r.setbacks {
		if s := &r.setbacks[i]; s.room == tooSmall && r.Stage == Stranded {
			s.room, s.retried, found = goodEnough, true, true
		}
	}
	return found
}

// seekRoom makes a stream that is stranded anew look for a large instance first.
func (r *Request) seekRoom() {
	for i := range r.setbacks {
		r.setbacks[i].room = min(r.setbacks[i].room, tooSmall)
	}
}

func (r *Request) settlesFor(in *liveness.Instance) bool {
	return r.Stage == Stranded && slices.ContainsFunc(r.setbacks, func(s setback) bool { return s.Instance == in && s.room == goodEnough })
}
