package rma

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/bug"
	"github.com/serry-project/serry/internal/transport/rails"
)

const (
	firstBackoff = 10 * time.Millisecond
	maxBackoff   = 500 * time.Millisecond
	// pinBackoff is how long a rail is not used after memory could not be pinned on it.
	pinBackoff = 30 * time.Second
	// unprovenBackoff is the longest pause between the tests of a rail that has never passed one. Most such rails never will.
	unprovenBackoff = 2 * time.Minute
	// testTimeout bounds a test read, whatever the adapter's timeout is.
	testTimeout = 2 * time.Second
	// dialTimeout doubles with each failure, up to setupTimeout. It starts short, because TCP repeats a lost SYN only after a second.
	dialTimeout = time.Second
)

func isTimeout(err error) bool {
	return errors.Is(err, context.DeadlineExceeded) || errors.Is(err, os.ErrDeadlineExceeded) || errors.Is(err, errStalled)
}

// attempt is one dial of a path. It yields the connection for a lane or, if ask is set, the list of the peer's RDMA ports.
type attempt struct {
	path      *path
	via       int // for a rail, the network path of the control connection (paths.control)
	dial      func(ctx context.Context) (net.Conn, error)
	timeout   time.Duration
	ask       bool
	need      rails.Need // for a rail, the connection's priority in the budget
	initiator uint64

	stream *connection
	rail   *railConnection
	peer   *peerConnection
	ports  peerPorts
	err    error
}

// mayDial reports whether a path may be dialled now: it has room for another lane, and is neither being dialled nor backing off.
func (p *pool) mayDial(x *path) bool {
	return !x.dialing && x.lanes < max(x.maxLanes, x.ramp.lanes) && now() >= x.retryAt && p.ctx.Err() == nil
}

// startDial dials a path if that is allowed. A lane on a rail counts as essential if the pool has no lane on any rail.
func (p *pool) startDial(x *path) {
	have := 0
	if x.kind == rail && slices.ContainsFunc(p.lanes, func(l *lane) bool { return l.path.kind == rail }) {
		have = 1
	}
	p.dial(x, needOf(x, have))
}

// dial starts to dial a path in the background, and reports whether it did.
func (p *pool) dial(x *path, need rails.Need) bool {
	if !p.mayDial(x) || x.kind == rail && !p.reserve(x, need) {
		return false
	}
	a := &attempt{path: x, need: need, dial: x.Dial, timeout: min(dialTimeout<<min(x.failures/4, 3), setupTimeout), ask: x.kind == network && !p.asked}
	if x.kind == rail {
		a.via, a.dial = p.control, p.remote.route.Network[p.control].Dial
	}
	x.dialing, a.initiator = true, p.remote.id
	p.goroutines.Go(func() {
		defer bug.Caught()
		a.err = a.run(p.ctx, p.remote.options)
		p.remote.mu.Lock()
		defer p.remote.mu.Unlock()
		p.dialed(a)
		p.remote.dispatch()
	})
	return true
}

func (a *attempt) run(pool context.Context, o Options) (err error) {
	ctx, cancel := context.WithTimeout(pool, a.timeout)
	defer cancel()
	c, err := a.dial(ctx)
	if err != nil {
		return controlError{err}
	}
	stop := context.AfterFunc(pool, func() { abort(c) })
	defer stop()
	switch {
	case a.ask:
		a.ports, err = askPorts(c)
	case a.path.kind == rail:
		limit := testTimeout
		if o.Rails.Forced() { // allow more time, because there is no fallback to TCP
			limit = setupTimeout
		}
		a.rail, err = openRail(pool, c, a.path.rail, a.path.port, a.need, limit)
	case a.path.kind == peerGPU:
		a.peer, err = openPeer(c)
	default:
		a.stream, err = openLane(c, o, a.initiator)
	}
	if err != nil {
		abort(c)
	}
	return err
}

func (p *pool) dialed(a *attempt) {
	r, x := p.remote, a.path
	x.dialing = false
	switch {
	case x.trial && !slices.Contains(p.all, x): // the local port has connected to another partner first
		if a.err == nil {
			a.rail.Close()
			abort(a.rail.control.conn)
		}
		p.unreserve(x)
		return
	case a.err == errNoRoom:
		p.unreserve(x)
		p.refusedUntil = now() + refusedFor
		return
	case a.err != nil:
		p.unreserve(x)
		x.via = a.via
		p.failed(x, a.err)
		p.giveUp(a.err)
		return
	case a.ask:
		x.err, x.failures = nil, 0
		if !p.asked {
			p.addRails(a.ports.ports, a.ports.gpus)
			r.places.init(a.ports)
		}
		return
	}
	if x.err != nil && x.lanes == 0 {
		r.options.Log.Info("transfer path is up again", "peer", r.route.Peer, "path", x.Name)
	}
	r.silence.end(now())
	l := p.newLane(a)
	p.opened++
	l.opened = p.opened
	x.lanes, x.err, x.transport = x.lanes+1, nil, l.transport
	p.lanes = append(p.lanes, l)
	if x.kind == rail {
		l.optional, l.lastProgress = a.need != rails.Essential, now()
		p.watchIdle()
	}
	p.goroutines.Go(l.run)
	if r.err != nil {
		r.kill(l, device.ErrClosed)
	}
}

func (p *pool) newLane(a *attempt) *lane {
	r, x := p.remote, a.path
	if a.peer != nil {
		return newPeerLane(r, x, a.peer)
	}
	if a.rail != nil {
		var answerTimeout time.Duration
		if len(r.route.Network) > 1 {
			answerTimeout = dialTimeout << min(x.failures, 3)
		}
		x.via, p.worked = a.via, true
		p.narrow(x)
		return newRailLane(r, x, a.rail, answerTimeout)
	}
	for _, other := range p.lanes {
		if other.path == x { // the new lane's handshake queued behind this lane's data, which inflates its RTT
			a.stream.rtt = min(a.stream.rtt, other.pacer.rtt)
		}
	}
	return newStreamLane(r, x, a.stream)
}

// failed records an error on a path. The first error is retried at once, and later ones after a backoff.
func (p *pool) failed(x *path, err error) {
	x.err, x.retryAt, x.blamed = err, now(), !errors.As(err, new(controlError))
	x.failures++
	if x.failures > 1 {
		x.retryAt += min(firstBackoff<<min(x.failures, 8), maxBackoff)
	}
	switch {
	case x.kind != rail:
	case !x.blamed && x.via == p.control:
		p.control = (p.control + 1) % len(p.remote.route.Network)
	case rails.IsPinError(err) && !p.set.Forced():
		x.failures, x.retryAt = max(x.failures, 2), now()+pinBackoff
	case errors.As(err, new(unreachableError)) && !x.worked:
		x.failures = max(x.failures, 2) // count the path as down at once, because the adapter has already retried
		if !p.refusesTCP() {            // without TCP as a fallback, keep the backoff short, because work is waiting
			x.retryAt = now() + min(maxBackoff<<min(2*(x.failures-2), 8), unprovenBackoff)
		}
		if !x.addedByCover { // a path that cover has added needs no alternatives, since its port has another partner
			p.widen(x.rail)
		}
	}
}

// giveUp is called after a dial has failed with err. It fails the waiting work if retrying cannot help.
func (p *pool) giveUp(err error) {
	r := p.remote
	if len(p.lanes) == 0 && (errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE)) {
		err = fmt.Errorf("cannot connect to %s: %w; raise the limit on open files (ulimit -n)", r.route.Peer, err)
	} else {
		err = p.lost(r.route.Peer)
	}
	if err == nil && p.refusesTCP() {
		err = p.railFailure()
		if isTimeout(err) { // keep trying, because the peer may only be stopped
			err = nil
		} else if err != nil {
			err = p.forcedError(err)
		}
	}
	if err != nil {
		r.failWaiting(err)
		r.fences.changed()
	}
}

func (p *pool) forcedError(why error) error {
	return fmt.Errorf("cannot use RDMA with %s: %w (RDMA is forced; set SERRY_LINKS=auto to allow TCP)", p.remote.route.Peer, why)
}
