package rma

import (
	"cmp"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/transport/rails"
)

// This file decides how many RDMA lanes a pool has. Each uses a queue pair and a socket at both ends. The number is therefore limited by
// the amount of pending work, by the peer's share of the ports, and by the budgets of both processes.

const (
	// idleAfter is how long a lane on a rail must be unused before it is closed. An open lane pins memory at both ends.
	idleAfter = 2 * time.Minute
	// yieldAfter replaces idleAfter for a lane that is not essential, while the budget is tight.
	yieldAfter = time.Second
	// refusedFor is how long a peer whose budget was full is asked only for essential lanes.
	refusedFor = 10 * time.Second
	// bytesPerLane is the amount of pending work that justifies one lane.
	bytesPerLane = maxSliceBytes
)

// choosingRails is held from the choice of a rail until its reservation. Pools that dial at once would otherwise
// choose the same port.
var choosingRails sync.Mutex

// addPending adds bytes to p.pending, and updates the budget's count of busy peers.
func (p *pool) addPending(bytes int) {
	was := p.pending >= bytesPerLane
	p.pending += bytes
	switch is := p.pending >= bytesPerLane; {
	case p.set == nil || p.remote.route.SameHost != nil || is == was: // a peer on this host does not compete for RDMA ports
	case is:
		p.set.Budget.AddBusy(1)
	default:
		p.set.Budget.AddBusy(-1)
	}
}

// laneFor returns the lane for the next slice of a work, or nil if it must wait. It dials further rails if the work can use them.
func (p *pool) laneFor(c choice, w *work) *lane {
	if c.kind == rail {
		p.dialRails(c, w.flows)
	}
	return p.best(c)
}

// dialRails dials the rails in c until they have enough lanes. flows is the work's number of concurrent flows (see SetFlows).
func (p *pool) dialRails(c choice, flows int) {
	var pairs, most, have, failed int
	for _, x := range p.all {
		if x.kind != rail || !c.has(x) {
			continue
		}
		pairs, most, have = pairs+1, most+x.maxLanes, have+x.lanes
		if x.err != nil && x.blamed {
			failed++
		} else if x.dialing && !x.trial {
			have++
		}
	}
	want := max(min(p.pending/bytesPerLane, rails.Share(pairs, most, max(flows, p.set.Budget.Busy()))), 1)
	switch {
	case failed > 1 && !slices.ContainsFunc(p.lanes, func(l *lane) bool { return c.has(l.path) }):
		want = pairs // try all rails in parallel, because each failure could take the adapter's full timeout
	case c.only:
		want = 1
	}
	if have >= want {
		return
	}
	for _, x := range p.all {
		if x.kind == rail && x.doubtful() && c.has(x) { // dial doubtful rails in addition, and do not count them towards want
			p.dial(x, needOf(x, have))
		}
	}
	choosingRails.Lock()
	defer choosingRails.Unlock()
	for ; have < want; have++ {
		if x := p.nextRail(c); x == nil || !p.dial(x, needOf(x, have)) {
			break
		}
	}
}

// needOf returns the priority of a new lane on x, for work that can already use have lanes.
func needOf(x *path, have int) rails.Need {
	switch {
	case have == 0:
		return rails.Essential
	case x.lanes == 0:
		return rails.AnotherPort
	}
	return rails.SamePort
}

// nextRail returns the path in c that should get the next lane, or nil. It prefers the path with the fewest lanes, and then the local port
// with the fewest lanes to all peers. Each Remote breaks ties differently, so that the peers of a target do not all use its first port.
func (p *pool) nextRail(c choice) (best *path) {
	start := int(p.remote.id >> 1 % uint64(len(p.all)))
	for i := range p.all {
		x := p.all[(start+i)%len(p.all)]
		if x.kind != rail || !c.has(x) || x.doubtful() || !p.mayDial(x) {
			continue
		}
		if best == nil || cmp.Or(x.lanes-best.lanes, int(x.rail.Lanes.Load()-best.rail.Lanes.Load())) < 0 {
			best = x
		}
	}
	return best
}

// reserve takes room in the budget for another lane on a rail, until unreserve. It reports whether there was room.
func (p *pool) reserve(x *path, need rails.Need) bool {
	if need != rails.Essential && now() < p.refusedUntil || !p.set.Budget.Take(need) {
		return false
	}
	x.rail.Lanes.Add(1)
	return true
}

func (p *pool) unreserve(x *path) {
	if x.kind == rail {
		p.set.Budget.Release()
		x.rail.Lanes.Add(-1)
	}
}

// watchIdle sets the timer for closeIdle.
func (p *pool) watchIdle() {
	after := time.Duration(0)
	for _, l := range p.lanes {
		if l.optional {
			after = yieldAfter
		} else if l.path.kind == rail && after == 0 {
			after = idleAfter
		}
	}
	switch {
	case after == 0 || p.ctx.Err() != nil:
	case p.idleTimer == nil:
		p.idleTimer = time.AfterFunc(after, p.closeIdle)
	default:
		p.idleTimer.Reset(after)
	}
}

// closeIdle closes the lanes on rails that have been idle for long, and optional ones if the budget is short. Later work dials them again.
func (p *pool) closeIdle() {
	defer bug.Caught()
	r, budget := p.remote, p.set.Budget
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, l := range slices.Backward(p.lanes) {
		if l.path.kind != rail || l.held > 0 {
			continue
		}
		if idle := now() - l.lastProgress; idle >= idleAfter || l.optional && (budget.Exceeded() || budget.Tight() && idle >= yieldAfter) {
			l.path.failures, l.path.err = 0, nil
			r.kill(l, errDrained)
		}
	}
	p.watchIdle()
}
