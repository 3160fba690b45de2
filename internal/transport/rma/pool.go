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
	// failoverAfter is how long a lane may stand still while another path works.
	failoverAfter = 400 * time.Millisecond
	// reconnectAfter is the same without another path. The peer may be stopped, but a firewall may also have dropped the connection.
	reconnectAfter = 10 * time.Second

	// maxRefusals is how often in a row a rail may break because of a revoked key before that counts as its own failure.
	maxRefusals = 3
	// maxBreaks is how many new connections a slice may break before that is an error, if RDMA is forced.
	maxBreaks = 3
)

var errStalled = errors.New("no progress")

// pool keeps the lanes of a Remote: it opens them on demand, notices those that stall, and retries failed paths while there is work.
// An idle pool has no timer but that which closes its lanes on rails. It is guarded by Remote.mu.
type pool struct {
	remote *Remote
	paths
	lanes     []*lane // that are alive
	peer      *path   // between the GPUs of one host; nil until local memory is on one
	pending   int     // the bytes of the work that is not complete
	opened    uint64  // counts lanes
	wanted    uint64  // the rails that any work has preferred
	warned    bool    // of the fallback to TCP, since a rail last carried data
	warnedFar bool    // of a rail that its memory does not prefer

	refusedUntil time.Duration // the peer's budget counts as full until then

	idleTimer *time.Timer // nil before the first lane on a rail
	timer     *time.Timer
	watching  bool
	lastTick  time.Duration

	ctx        context.Context // ends with close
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

// best returns the chosen lane with room that would complete another slice first, or nil. Bytes that only one port can take queue beyond
// the window of its lane, since they would otherwise keep the bytes behind them from the other ports.
func (p *pool) best(c choice) (best *lane) {
	for _, l := range p.lanes {
		room := l.held < l.pacer.window() || c.only && l.held < maxWindow
		if room && !l.surplus && c.has(l.path) && (best == nil || l.pacer.finish(l.held) < best.pacer.finish(best.held)) {
			best = l
		}
	}
	return best
}

// usesPeer reports whether slices of GPU memory go to the peer lane, and dials that if there is none.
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

// idle returns a chosen lane that holds nothing and whose calls never block, or nil.
func (p *pool) idle(c choice) *lane {
	for _, l := range p.lanes {
		if l.held == 0 && l.transport != "tls" && c.has(l.path) {
			return l
		}
	}
	return nil
}

// grow opens one more lane on each path that may have one, if they are needed. While rails are in use, laneFor opens theirs.
func (p *pool) grow(needed bool) {
	if !needed || p.ctx.Err() != nil {
		return
	}
	switch {
	case len(p.all) == 0:
		p.remote.failWaiting(p.lost(p.remote.route.Peer))
	case p.unfit != nil && p.refusesTCP():
		p.remote.failWaiting(p.forcedError(p.unfit))
	}
	c := p.choose(p.wanted)
	for _, x := range p.all {
		if c.has(x) && (x.kind != rail || c.kind != rail) {
			p.startDial(x)
		}
	}
	if c.kind == rail && !p.remote.hasWork() && len(p.lanes) == 0 { // for a fence
		p.dialRails(c, 1)
	}
	p.watch()
}

// measure passes a completed slice to the ramp of its path, and retires the lanes that the ramp has given up.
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
	r, far := p.remote, x.spare && !x.across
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
	if errors.Is(why, rdma.ErrRefused) && l.path.refusals < maxRefusals*l.path.most {
		l.path.refusals++
		return
	}
	if rails.IsPinError(why) && p.set.Forced() {
		p.remote.failHeld(l, p.forcedError(why))
		return
	}
	if l.pacer.lastDone > 0 || l.path == p.peer && l.steps.Load() > 0 { // it has worked, so this is a first failure
		l.path.failures = 0
	}
	if l.path.kind == rail && p.set.Forced() && why != errStalled && !errors.As(why, new(controlError)) {
		p.blameSlice(l, why)
	}
	p.failed(l.path, why)
	r := p.remote
	r.options.Log.Info("transfer connection lost", "peer", r.route.Peer, "path", l.path.Name, "error", why)
	if l.path.kind == rail && why != errStalled { // its other lanes would each wait for the adapter's timeout
		for _, other := range slices.Clone(p.lanes) {
			if other.path == l.path {
				r.kill(other, errDrained)
			}
		}
	}
}

// blameSlice handles the failure of a request while RDMA is forced. Only a test read may then take the rail out of use, since TCP would
// otherwise hide a rail that passes those and fails all else.
func (p *pool) blameSlice(l *lane, why error) {
	s := cmp.Or(l.sent.head, l.unsent.head)
	if s == nil || s.work == nil {
		return
	}
	if l.path.failures = 0; l.opened > s.brokeAt {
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

// watch starts the timer.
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
	t := now()
	late := t-p.lastTick > 3*watchEvery // this process did not run, which says nothing about the paths
	p.watching = false
	for _, l := range p.lanes {
		if steps := l.steps.Load(); steps != l.lastSteps || late {
			l.lastSteps, l.lastProgress = steps, t
		}
		if l.held > 0 {
			signal(l.replies) // its caller may neither poll nor arm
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
		if x.kind == rail && x.err != nil && (x.blamed || x.down()) { // other paths may take all work, so that grow is not called
			p.startDial(x)
		}
	}
	r.dispatch()
}

func (l *lane) stalledFor(t, limit time.Duration) bool {
	return l.held > 0 && t-l.lastProgress > limit+4*l.pacer.rtt
}

// stalled reports whether a path's work should be taken away.
func (p *pool) stalled(x *path, t time.Duration) bool {
	limit, c := reconnectAfter, p.choose(anyRail)
	for _, other := range p.all {
		if other == x || !c.has(other) || x.kind == rail { // the adapter notices a rail that is cut
			continue
		}
		suspect := func(l *lane) bool { return l.path == other && l.stalledFor(t, failoverAfter/2) }
		if other.lanes > 0 && !slices.ContainsFunc(p.lanes, suspect) {
			limit = failoverAfter
		}
	}
	if slices.ContainsFunc(p.lanes, func(l *lane) bool { return l.stalledFor(t, failoverAfter/2) }) && len(p.remote.route.Network) > 1 {
		p.grow(true) // small transfers may have used only one path so far
	}
	return x.kind != sameHost && slices.ContainsFunc(p.lanes, func(l *lane) bool { return l.path == x && l.stalledFor(t, limit) })
}

// Reconnect tells the Remote that the network has returned after an outage. It replaces the connections that stand still, since TCP
// may wait many seconds for its next retransmission, and lets failed paths be dialled again at once.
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
