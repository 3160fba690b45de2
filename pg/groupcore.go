package pg

import (
	"cmp"
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/pg/internal/telemetry"
)

// groupCore is what all parts of a group share: which group it is, who its ranks are, and whether it has ended in this process. It
// holds no operation, and none of its methods needs the progress lock.
//
// The plain fields do not change once the program has the group. Any goroutine may use the others.
type groupCore struct {
	proc       *process
	views      *viewHistory
	id         uint64
	rank       int   // this process's group rank
	worldRanks []int // by group rank; the world's group has an entry for each rank up to its capacity
	opts       Options
	comm       *collectives.Comm // moves the data
	reports    *lossReports
	track      telemetry.Group

	size        atomic.Int64                // the current size of the world's group; other groups do not use it
	aborted     atomic.Pointer[GroupFailed] // set by a local Abort, before the members have agreed on it
	pairTimeout atomic.Int64                // set by ep.Buffer.SetTimeout; 0: opts.Timeout
	usedAfter   atomic.Uint64               // see markUsed
	closed      atomic.Bool                 // set by Group.stop: calls fail with ErrClosed
}

// numRanks implements Group.Size.
func (g *groupCore) numRanks() int {
	if g.id == worldID {
		return int(g.size.Load())
	}
	return len(g.worldRanks)
}

// overErr returns an error if the world has ended or the group is closed.
func (g *groupCore) overErr() error {
	if err := g.proc.overErr(); err != nil {
		return err
	}
	if g.closed.Load() {
		return fmt.Errorf("%w: group %x", ErrClosed, g.id)
	}
	return nil
}

// sizeIn returns the group's size in a view.
func (g *groupCore) sizeIn(v *fault.View) int {
	if g.id == worldID {
		return v.Size
	}
	return len(g.worldRanks)
}

// requestFailure asks the members to fail the group. It does nothing once this process is out of the world, since they continue without
// it.
func (g *groupCore) requestFailure(reason string) {
	if g.proc.overErr() == nil {
		g.proc.agent.Post(fault.Abort{Group: g.id, Reason: reason})
	}
}

// abort fails the group permanently on all members. That takes a view change, but this process issues nothing from now on.
func (g *groupCore) abort(reason string) {
	g.aborted.CompareAndSwap(nil, &GroupFailed{g.id, g.comm.Current().Epoch, fmt.Sprintf("aborted by rank %d: %s", g.proc.rank, reason)})
	g.requestFailure(reason)
}

// awaitAbort waits until the members have agreed on a local abort, so that the caller gets the same error as they do. After the group's
// timeout it returns the local error instead.
func (g *groupCore) awaitAbort(ctx context.Context) error {
	for begin := g.proc.ground.Now(); !g.comm.Failed(); {
		switch {
		case g.proc.overErr() != nil || g.closed.Load():
			return nil // applyEpochs reports this
		case ctx.Err() != nil:
			return ctx.Err()
		case g.proc.ground.Now()-begin > g.opts.Timeout:
			return g.aborted.Load()
		}
		g.proc.ground.Await(ctx, abortPoll)
	}
	return nil
}

// markUsed records that a caller issues something in the group now. It stores the number of the last wait that this process has begun.
// If that wait is still going on, another goroutine must have made this call, so the wait does not keep the process from the group.
func (g *groupCore) markUsed() {
	if n := g.proc.waits.begun.Load(); n != g.usedAfter.Load() {
		g.usedAfter.Store(n)
	}
}

// exchangeTimeout returns the timeout for the next half of a Pair.
func (g *groupCore) exchangeTimeout() time.Duration {
	return cmp.Or(time.Duration(g.pairTimeout.Load()), g.opts.Timeout)
}

// recordOf summarizes a version for the lossLog.
func (g *groupCore) recordOf(v *collectives.Version) epochRecord {
	t := newEpochRecord(v)
	t.admits = v.Epoch == g.reports.admitted.Load() // each admission drains the group, so no earlier one can be left to summarize
	if len(v.Lost) > 0 && g.opts.Mode == Raise {
		t.loss, t.allLeft = g.rankLost(v), g.views.allLeft(v.Epoch)
	}
	return t
}

// rankLost returns the error that reports the ranks which v has lost.
func (g *groupCore) rankLost(v *collectives.Version) *RankLost {
	e := &RankLost{Lost: v.Lost, Epoch: v.Epoch, Why: g.views.reason(v.Epoch)}
	for _, r := range e.Lost {
		e.Slots = append(e.Slots, g.worldRanks[r])
	}
	return e
}
