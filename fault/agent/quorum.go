package agent

import (
	"fmt"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/mesh"
)

// monitored is a Peer that can describe the state of its link, as *mesh.Peer does.
type monitored interface{ Health() mesh.Health }

var _ monitored = (*mesh.Peer)(nil)

// reportSilence tells the machine that a member is silent. It first reports which other members' heartbeats have paused at the same time.
func (a *Agent) reportSilence(p Peer, id fault.ID) {
	if p, ok := p.(monitored); ok && p.Health().Stalled {
		a.step(fault.Stalled{ID: id})
		return
	}
	var faint fault.Set
	for _, m := range a.machine.View().Members {
		if p, ok := a.peers[m.Nonce].(monitored); ok && p.Health().Faint {
			faint.Add(m.Slot)
		}
	}
	if !faint.Empty() {
		a.step(fault.Faint{Slots: faint})
	}
	a.step(fault.Silent{ID: id})
}

// quorumWatch publishes the machine's wait for a quorum to other goroutines and in the log. Only the event loop writes it.
type quorumWatch struct {
	limit time.Duration
	wait  atomic.Pointer[quorumWait] // nil while the machine is not waiting for a quorum
	logAt time.Duration
}

// quorumWait describes a wait for a quorum. It is never changed once it is published.
type quorumWait struct {
	since, limit time.Duration
	missing      fault.Set
}

const (
	// the delay of the first log line: by then all hosts of an outage are silent, and a wait that cannot succeed has ended
	firstQuorumLog = 500 * time.Millisecond
	quorumLogEvery = 5 * time.Second
)

// QuorumWait returns how long this rank has been waiting for a quorum, the longest that it will wait, and the ranks whose votes it
// lacks. waited is 0 if it is not waiting. Any goroutine may call it.
func (a *Agent) QuorumWait() (waited, limit time.Duration, unreachable []int) {
	w := a.quorum.wait.Load()
	if w == nil {
		return 0, 0, nil
	}
	return max(a.m.Now()-w.since, 1), w.limit, w.missing.Slots()
}

// watchQuorum updates the quorumWatch after each step of the machine. While the machine waits for a quorum, it takes steps regularly.
func (a *Agent) watchQuorum() {
	q := &a.quorum
	w, missing := q.wait.Load(), a.machine.AwaitedVoters()
	if w == nil && missing.Empty() {
		return
	}
	now := a.m.Now()
	if w == nil {
		w, q.logAt = &quorumWait{since: now}, now+firstQuorumLog
	}
	elapsed := (now - w.since).Round(100 * time.Millisecond)
	if missing.Empty() {
		q.wait.Store(nil)
		if !a.over && q.logAt > w.since+firstQuorumLog {
			a.log.Warn(fmt.Sprintf("a quorum is reachable again after %v", elapsed))
		}
		return
	}
	if missing != w.missing {
		q.wait.Store(&quorumWait{since: w.since, limit: q.limit, missing: missing})
	}
	if now >= q.logAt {
		q.logAt = now + quorumLogEvery
		a.log.Warn(fmt.Sprintf("waiting for a quorum: %s cannot be reached (%v elapsed; SERRY_QUORUM_TIMEOUT is %v)",
			slots.Ranks(missing.Slots()), elapsed, q.limit))
	}
}
