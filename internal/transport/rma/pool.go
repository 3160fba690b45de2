package rma

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/transport/rails"
)

const (
	watchEvery = 50 * time.Millisecond
	// failoverAfter is how long a lane may make no progress before it is abandoned, if another path works.
	failoverAfter = 400 * time.Millisecond
	// reconnectAfter is that limit if no other path works. The peer may only be stopped, but a firewall may also have dropped the
	// connection.
	reconnectAfter = 10 * time.Second

	// maxRefusals is how often in a row a rail may break because of a revoked key before that counts as its own failure.
	maxRefusals = 3
	// maxBreaks is how many new connections a slice may break before that is an error, if RDMA is forced.
	maxBreaks = 3
)

var errStalled = errors.New("no progress")

// pool manages the lanes of a Remote: it opens them on demand, detects those that stall, and retries failed paths while there is work. An
// idle pool runs only the timer that closes unused lanes on rails. It is guarded by Remote.mu.
type pool struct {
	remote *Remote
	paths
	lanes     []*lane // the live lanes
	peer      *path   // the path for GPU peer copies; nil until a request has local memory on a GPU
	pending   int     // the bytes of the work that is not complete
	opened    uint64  // the number of lanes opened so far
	wanted    uint64  // a mask of the rails that any work has preferred
	warned    bool    // the fallback to TCP was logged; reset when a rail carries data
	warnedFar bool    // the use of a rail far from its memory was logged

	refusedUntil time.Duration // the peer's budget counts as full until then

	idleTimer *time.Timer // nil before the first lane on a rail
	timer     *time.Timer
	watching  bool
	lastTick  time.Duration

	ctx        context.Context // cancelled by close
	cancel     context.CancelFunc
	goroutines sync.WaitGroup
}

func (p *pool) init(r *Remote) {
	p.remote = r
	p.ctx, p.cancel = context.WithCancel(context.Background())
	p.paths.init(r.route, r.options.Rails)
}

func (p *pool) close() {
	p.cancel()
	for len(p.lanes) > 0 {
		p.remote.kill(p.lanes[0], device.ErrClosed)
	}
	if p.timer != nil {
		p.timer.Stop()
	}
	if p.idleTimer != nil {
		p.idleTimer.Stop()
	}
}

// best returns the lane in c that has room and would complete another slice first, or nil. Bytes that must use one particular port may
// exceed their lane's window, because they would otherwise block the bytes behind them from reaching the other ports.
func (p *pool) best(c choice) (best *lane) {
	for _, l := range p.lanes {
		room := l.held < l.pacer.window() || c.only && l.held < maxWindow
		if room && !l.surplus && c.has(l.path) && (best == nil || l.pacer.finish(l.held) < best.pacer.finish(best.held)) {
			best = l
		}
	}
	return best
}

// usesPeer reports whether slices of GPU memory should go to the peer lane. It dials that lane if there is none.
func (p *pool) usesPeer() bool {
	if p.inUse() != sameHost {
		return false
	}
	if p.peer == nil {
		p.peer = &path{Path: Path{Name: "GPU peer access", Dial: p.all[0].Dial}, kind: peerGPU, ramp: ramp{lanes: 1}}
	}
	if p.peer.lanes == 0 {
		p.startDial(p.peer)
	}
	return !p.peer.down() || isTimeout(p.peer.err)
}

// peerLane returns the peer lane if it has room, or nil.
func (p *pool) peerLane() *lane {
	for _, l := range p.lanes {
		if l.path == p.peer && l.held < l.pacer.window() {
			return l
		}
	}
	return nil
}

// idle returns a lane in c that holds no slices and whose calls never block, or nil.
func (p *pool) idle(c choice) *lane {
	for _, l := range p.lanes {
		if l.held == 0 && l.transport != "tls" && c.has(l.path) {
			return l
		}
	}
	return nil
}

// grow dials one more lane on each path that may have one, if needed is set. While rails are in use, laneFor dials their lanes instead.
func (p *pool) grow(needed bool) {
	if !needed || p.ctx.Err() != nil {
		return
	}
	switch {
	case len(p.all) == 0:
		p.remote.failWaiting(p.lost(p.remote.route.Peer))
	case p.noRailErr != nil && p.refusesTCP():
		p.remote.failWaiting(p.forcedError(p.noRailErr))
	}
	c := p.choose(p.wanted)
	for _, x := range p.all {
		if c.has(x) && (x.kind != rail || c.kind != rail) {
			p.startDial(x)
		}
	}
	if c.kind == rail && !p.remote.hasWork() && len(p.lanes) == 0 { // a fence needs a lane to be sent on
		p.dialRails(c, 1)
	}
	p.watch()
}

// measure passes a completed slice to the ramp of its path. If the ramp lowers the number of lanes, it marks the extra ones as surplus.
func (p *pool) measure(x *path, s *slice, t time.Duration) {
	before := x.ramp.lanes
	x.ramp.observe(s.bytes, s.since, t, x.lanes == before && p.remote.hasWork())
	if x.ramp.lanes >= before {
		return
	}
	kept := 0
	for _, l := range p.lanes {
		if l.path == x {
			kept++
			l.surplus = kept > x.ramp.lanes
		}
	}
}

// noteUse warns once when work goes over TCP although this process has RDMA, and once when it takes a distant port.
func (p *pool) noteUse(x *path, s *slice) {
	r, far := p.remote, x.spare && !x.addedByCover
	if s.layout.Ports != 0 {
		far = s.layout.Ports>>x.port&1 == 0
	}
	if x.kind == rail && (far || x.rail.Mask()&s.work.preferred == 0) && !p.warnedFar {
		p.warnedFar = true
		r.options.Log.Warn("the RDMA ports nearest to the memory do not reach each other; using others, which may be slower (run serry doctor with the peer's address)",
			"peer", r.route.Peer, "path", x.Name)
	}
	if x.kind == network && p.set != nil && !p.warned {
		p.warned = true
		r.options.Log.Warn("RDMA is not available; using TCP", "peer", r.route.Peer, "reason", p.railFailure())
	}
}

// remove forgets a lane that was killed.
func (p *pool) remove(l *lane, why error) {
	p.lanes = slices.DeleteFunc(p.lanes, func(x *lane) bool { return x == l })
	p.unreserve(l.path)
	l.path.lanes--
	if why == errDrained || why == device.ErrClosed {
		return
	}
	if errors.Is(why, rdma.ErrRefused) && l.path.refusals < maxRefusals*l.path.maxLanes {
		l.path.refusals++
		return
	}
	if rails.IsPinError(why) && p.set.Forced() {
		p.remote.failHeld(l, p.forcedError(why))
		return
	}
	if l.pacer.lastDone > 0 || l.path == p.peer && l.steps.Load() > 0 { // the lane had worked, so count this as the path's first failure
		l.path.failures = 0
	}
	if l.path.kind == rail && p.set.Forced() && why != errStalled && !errors.As(why, new(controlError)) {
		p.blameSlice(l, why)
	}
	p.failed(l.path, why)
	r := p.remote
	r.options.Log.Info("transfer connection lost", "peer", r.route.Peer, "path", l.path.Name, "error", why)
	if l.path.kind == rail && why != errStalled { // kill the rail's other lanes now, or each would wait for the adapter's timeout
		for _, other := range slices.Clone(p.lanes) {
			if other.path == l.path {
				r.kill(other, errDrained)
			}
		}
	}
}

// blameSlice charges the failure of a lane to its oldest slice, and fails that slice's work after maxBreaks. It is used when RDMA is
// forced. Only a failed test read may then mark the rail as down, because the fallback to TCP would otherwise hide a rail that passes test
// reads and fails all other requests.
func (p *pool) blameSlice(l *lane, why error) {
	s := cmp.Or(l.sent.head, l.unsent.head)
	if s == nil || s.work == nil {
		return
	}
	l.path.failures = 0
	if l.opened > s.brokeAt {
		s.breaks, s.brokeAt = s.breaks+1, p.opened
	}
	if s.breaks >= maxBreaks {
		p.remote.fail(s.work, p.forcedError(fmt.Errorf("%s connects, but fails its requests: %w", l.path.Name, why)))
	}
}

// retryStarved lets rails that look slow, and therefore get no work, be measured again.
func (p *pool) retryStarved(t time.Duration) {
	fastest := 0.0
	for _, l := range p.lanes {
		if l.pacer.rail {
			fastest = max(fastest, l.pacer.rate())
		}
	}
	for _, l := range p.lanes {
		if l.pacer.rail && l.held == 0 {
			l.pacer.expire(t, fastest)
		}
	}
}

// watch starts the timer that calls tick, unless it is running.
func (p *pool) watch() {
	switch {
	case p.watching:
		return
	case p.timer == nil:
		p.timer = time.AfterFunc(watchEvery, p.tick)
	default:
		p.timer.Reset(watchEvery)
	}
	p.watching, p.lastTick = true, now()
}

func (p *pool) tick() {
	defer bug.Caught()
	r := p.remote
	r.mu.Lock()
	defer r.mu.Unlock()
	if p.ctx.Err() != nil { // the timer had fired before Close stopped it
		return
	}
	t := now()
	late := t-p.lastTick > 3*watchEvery // this process was paused, so a lack of progress is not the paths' fault
	if t-p.lastTick > pausedAfter {
		r.silence.end(t)
	}
	p.watching = false
	p.noteBacklogs(t)
	for _, l := range p.lanes {
		if steps := l.steps.Load(); steps != l.lastSteps || late {
			l.lastSteps, l.lastProgress = steps, t
		}
		if l.held > 0 {
			signal(l.replies) // an inline slice's caller might call neither Poll nor Arm
			p.watch()
		}
	}
	for _, l := range slices.Backward(p.lanes) {
		if l.surplus && l.held == 0 {
			r.kill(l, errDrained)
		}
	}
	p.retryStarved(t)
	for _, x := range p.all {
		if p.stalled(x, t) {
			p.abandon(x)
			if r.onStall != nil {
				r.onStall()
			}
		}
		if x.kind == rail && x.err != nil && (x.blamed || x.down()) { // retry here, because grow does nothing while other paths take all the work
			p.startDial(x)
		}
	}
	r.dispatch()
}

func (l *lane) stalledFor(t, limit time.Duration) bool {
	return l.held > 0 && t-l.lastProgress > limit+4*l.pacer.rtt
}

// stalled reports whether a path has made no progress for so long that its lanes should be abandoned.
func (p *pool) stalled(x *path, t time.Duration) bool {
	limit, c := reconnectAfter, p.choose(anyRail)
	for _, other := range p.all {
		if other == x || !c.has(other) || x.kind == rail { // rails get no early failover, because the adapter detects a broken link
			continue
		}
		suspect := func(l *lane) bool { return l.path == other && l.stalledFor(t, failoverAfter/2) }
		if other.lanes > 0 && !slices.ContainsFunc(p.lanes, suspect) {
			limit = failoverAfter
		}
	}
	if slices.ContainsFunc(p.lanes, func(l *lane) bool { return l.stalledFor(t, failoverAfter/2) }) && len(p.remote.route.Network) > 1 {
		p.grow(true) // open the other paths, which small transfers may not have needed so far
	}
	return x.kind != sameHost && slices.ContainsFunc(p.lanes, func(l *lane) bool { return l.path == x && l.stalledFor(t, limit) })
}

// Reconnect tells the Remote that the network has returned after an outage. It replaces the stalled connections, since TCP may wait many
// seconds for its next retransmission, and lets failed paths be dialled again at once.
func (r *Remote) Reconnect() {
	r.mu.Lock()
	defer r.mu.Unlock()
	p, t := &r.pool, now()
	for _, x := range p.all {
		if x.kind != network {
			continue
		}
		if slices.ContainsFunc(p.lanes, func(l *lane) bool { return l.path == x && l.stalledFor(t, failoverAfter) }) {
			p.abandon(x)
		}
		x.failures, x.retryAt = min(x.failures, 1), 0
	}
	r.dispatch()
}

// abandon kills all lanes of a path, since the idle ones would stall next.
func (p *pool) abandon(x *path) {
	r := p.remote
	r.options.Log.Warn("transfer path has stalled; reconnecting", "peer", r.route.Peer, "path", x.Name)
	for _, l := range slices.Clone(p.lanes) {
		if l.path == x {
			r.kill(l, errStalled)
		}
	}
}
