package rma

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/bug"
)

const (
	watchEvery = 50 * time.Millisecond
	// failoverAfter is how long a lane may stand still while another path works.
	failoverAfter = 400 * time.Millisecond
	// reconnectAfter is the same without another path. The peer may be stopped, but a firewall may also have dropped the connection.
	reconnectAfter = 10 * time.Second

	firstBackoff = 10 * time.Millisecond
	maxBackoff   = 500 * time.Millisecond
	// dialTimeout doubles with each failure, up to setupTimeout. It starts short, because TCP repeats a lost SYN only after a second.
	dialTimeout = time.Second
)

var errStalled = errors.New("no progress")

// path is a Path and its state.
type path struct {
	Path
	sameHost bool

	lanes     int
	dialing   bool
	err       error // of the last dial or lane; nil once a lane is open
	failures  int
	retryAt   time.Duration
	transport string
	bytes     [2]uint64 // by device.Op
}

// pool keeps the lanes of a Remote: it opens them on demand, notices those that stall, and retries failed paths while there is work.
// An idle pool has no timer. It is guarded by Remote.mu.
type pool struct {
	remote  *Remote
	paths   []*path // the same-host one first
	lanes   []*lane // that are alive
	perPath int

	timer    *time.Timer
	watching bool
	lastTick time.Duration

	ctx        context.Context // ends with close
	cancel     context.CancelFunc
	goroutines sync.WaitGroup
}

var lanesPerPath = sync.OnceValue(func() int { return min(max(host.Cores()/2, 2), 4) })

func (p *pool) init(r *Remote) {
	p.remote, p.perPath = r, lanesPerPath()
	p.ctx, p.cancel = context.WithCancel(context.Background())
	if r.route.SameHost != nil {
		p.paths = append(p.paths, &path{Path: *r.route.SameHost, sameHost: true})
	}
	for _, network := range r.route.Network {
		p.paths = append(p.paths, &path{Path: network})
	}
}

func (p *pool) close() {
	p.cancel()
	for len(p.lanes) > 0 {
		p.remote.kill(p.lanes[0], device.ErrClosed)
	}
	if p.timer != nil {
		p.timer.Stop()
	}
}

// usable reports whether a path should carry work: the network only if the same-host path has failed for another reason than a
// peer that does not answer.
func (p *pool) usable(x *path) bool {
	near := p.paths[0]
	return x.sameHost || !near.sameHost || near.lanes == 0 && near.failures > 1 && !isTimeout(near.err) ||
		near.lanes == 0 && errors.Is(near.err, device.ErrLost)
}

func isTimeout(err error) bool {
	return errors.Is(err, context.DeadlineExceeded) || errors.Is(err, os.ErrDeadlineExceeded) || errors.Is(err, errStalled)
}

// best returns the lane with room that would complete another slice first, or nil.
func (p *pool) best() (best *lane) {
	for _, l := range p.lanes {
		if l.held < l.pacer.window() && p.usable(l.path) && (best == nil || l.pacer.finish(l.held) < best.pacer.finish(best.held)) {
			best = l
		}
	}
	return best
}

// idle returns a lane that holds nothing and whose calls never block, or nil.
func (p *pool) idle() *lane {
	for _, l := range p.lanes {
		if l.held == 0 && l.transport != "tls" && p.usable(l.path) {
			return l
		}
	}
	return nil
}

// grow opens one more lane on each path that may have one, if they are needed.
func (p *pool) grow(needed bool) {
	if !needed || p.ctx.Err() != nil {
		return
	}
	if len(p.paths) == 0 {
		p.remote.failWaiting(p.lost())
	}
	for _, x := range p.paths {
		if !x.dialing && x.lanes < p.perPath && p.usable(x) && now() >= x.retryAt {
			x.dialing = true
			timeout := min(dialTimeout<<min(x.failures/4, 3), setupTimeout)
			p.goroutines.Go(func() {
				defer bug.Caught()
				p.dial(x, timeout)
			})
		}
	}
	p.watch()
}

func (p *pool) dial(x *path, timeout time.Duration) {
	conn, err := p.connect(x, timeout)
	r := p.remote
	r.mu.Lock()
	defer r.mu.Unlock()
	if x.dialing = false; err != nil {
		p.failed(x, err)
		if err := p.hopeless(err); err != nil {
			r.failWaiting(err)
			r.fences.changed()
		}
		r.dispatch()
		return
	}
	if x.err != nil && x.lanes == 0 {
		r.options.Log.Info("transfer path is up again", "peer", r.route.Peer, "path", x.Name)
	}
	for _, other := range p.lanes {
		if other.path == x { // this setup has queued behind its data
			conn.rtt = min(conn.rtt, other.pacer.rtt)
		}
	}
	l := newLane(r, x, conn)
	x.lanes, x.err, x.transport = x.lanes+1, nil, conn.transport
	p.lanes = append(p.lanes, l)
	p.goroutines.Go(l.run)
	if r.err != nil {
		r.kill(l, device.ErrClosed)
	}
	r.dispatch()
}

func (p *pool) connect(x *path, timeout time.Duration) (*connection, error) {
	ctx, cancel := context.WithTimeout(p.ctx, timeout)
	defer cancel()
	c, err := x.Dial(ctx)
	if err != nil {
		return nil, err
	}
	stop := context.AfterFunc(p.ctx, func() { abort(c) })
	defer stop()
	conn, err := openLane(c, p.remote.options)
	if err != nil {
		abort(c)
	}
	return conn, err
}

// failed notes an error on a path, and delays the next attempt from the second error on.
func (p *pool) failed(x *path, err error) {
	x.err, x.retryAt = err, now()
	if x.failures++; x.failures > 1 {
		x.retryAt += min(firstBackoff<<min(x.failures, 8), maxBackoff)
	}
}

// hopeless returns why waiting work should fail after a dial has failed with err, or nil.
func (p *pool) hopeless(err error) error {
	if len(p.lanes) == 0 && (errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE)) {
		return fmt.Errorf("cannot connect to %s: %w; raise the limit on open files (ulimit -n)", p.remote.route.Peer, err)
	}
	return p.lost()
}

// lost returns an error if the peer is gone from every path.
func (p *pool) lost() error {
	if len(p.paths) == 0 {
		return fmt.Errorf("%s has no address that this process can reach: %w", p.remote.route.Peer, device.ErrLost)
	}
	if len(p.lanes) > 0 || slices.ContainsFunc(p.paths, func(x *path) bool { return !errors.Is(x.err, device.ErrLost) }) {
		return nil
	}
	return p.paths[len(p.paths)-1].err
}

// remove forgets a lane that was killed.
func (p *pool) remove(l *lane, why error) {
	p.lanes = slices.DeleteFunc(p.lanes, func(x *lane) bool { return x == l })
	if l.path.lanes--; why == errDrained || why == device.ErrClosed {
		return
	}
	if l.pacer.lastDone > 0 { // it has worked, so this is a first failure
		l.path.failures = 0
	}
	p.failed(l.path, why)
	r := p.remote
	r.options.Log.Info("transfer connection lost", "peer", r.route.Peer, "path", l.path.Name, "error", why)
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
	for _, x := range p.paths {
		if p.stalled(x, t) {
			p.abandon(x)
		}
	}
	r.dispatch()
}

func (l *lane) stalledFor(t, limit time.Duration) bool {
	return l.held > 0 && t-l.lastProgress > limit+4*l.pacer.rtt
}

// stalled reports whether a path's work should be taken away.
func (p *pool) stalled(x *path, t time.Duration) bool {
	limit := reconnectAfter
	for _, other := range p.paths {
		if other == x || !p.usable(other) {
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
	return !x.sameHost && slices.ContainsFunc(p.lanes, func(l *lane) bool { return l.path == x && l.stalledFor(t, limit) })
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
