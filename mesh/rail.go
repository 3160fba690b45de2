package mesh

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/internal/transport/rails"
	"github.com/serry-project/serry/internal/transport/rdmapipe"
	"github.com/serry-project/serry/internal/transport/rma"
)

// A link between hosts starts on TCP. Once it has carried data, it moves to a rail in the same way as it replaces a lost connection, so
// its sequence numbers continue. The side with the lower nonce dials (forRail) while the old connection still works:
//
//	rail A->D   A's ports
//	rail D->A   the index of one of them (1), and the address of D's queue pair
//	rail A->D   the address of A's
// D then sends a probe over the rail. Only if the probe arrives does D send the ready message, which drops the old connection. If the rail
// fails later, the link reconnects over TCP, as after any lost connection. It then tries the pairs of RDMA ports in turn.

// railState records whether a link is on a rail, and when it should next try to move to one.
type railState struct {
	conn   atomic.Pointer[railConn] // nil: the link is not on a rail
	wanted atomic.Bool              // the link has carried data, so moving it to a rail is worthwhile
	bytes  railBytes

	// loop.runMu guards the remaining fields.
	noPair   bool // no pair of ports can carry frames
	worked   bool
	pair     int // the index of the next pair of ports to try, modulo the number of pairs
	pairs    int
	failures int
	retryAt  time.Duration
}

// railBytes counts the part of a link's traffic that rails have carried. mu guards it.
type railBytes struct {
	mu sync.Mutex
	on bool // the link is on a rail
	// These are offsets from the link's total byte counts. While on is set, they hold the bytes that did not travel over a rail. Otherwise
	// they hold the bytes that did.
	in, out int64
}

// set records whether the link is on a rail from now on.
func (b *railBytes) set(p *Peer, on bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if in, out := p.Bytes(); on != b.on {
		b.on, b.in, b.out = on, in-b.in, out-b.out
	}
}

// read returns the link's total byte counts, and the part of them that rails have carried.
func (b *railBytes) read(p *Peer) (in, out, railIn, railOut int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	in, out = p.Bytes()
	if b.on {
		return in, out, in - b.in, out - b.out
	}
	return in, out, b.in, b.out
}

const (
	firstRailRetry = 100 * time.Millisecond
	// These are the longest pauses between two attempts to move to a rail. The first applies to a link that has been on a rail before, and
	// the second to one that has not.
	healedRailRetry = 5 * time.Second
	unseenRailRetry = 2 * time.Minute
	pairsPerPause   = 8
	// steadyRail is how long a connection on a rail must last to count as healthy. If it breaks after that, the pauses between attempts
	// start small again.
	steadyRail = 10 * time.Second
	// probeTime limits the wait for a probe, even if the adapter's own timeout is longer.
	probeTime = 2 * time.Second
)

var errNoPair = errors.New("no pair of RDMA ports can carry frames")

func (r *railState) want() {
	if !r.wanted.Load() {
		r.wanted.Store(true)
	}
}

// backOff sets the time of the next attempt. The pause doubles each time that all pairs of ports have failed, or pairsPerPause of them if
// there are more.
func (r *railState) backOff(now time.Duration) {
	limit := unseenRailRetry
	if r.worked {
		limit = healedRailRetry
	}
	r.retryAt = now + min(firstRailRetry<<min(r.failures/min(max(r.pairs, 1), pairsPerPause), 16), limit)
	r.failures++
}

// tryRail starts to move a link to a rail if an attempt is due, and reports whether it did.
func (l *loop) tryRail(p *Peer) bool {
	m, r := l.m, &p.rail
	if m.rails == nil || !r.wanted.Load() || r.noPair || l.heartbeat.now < r.retryAt || p.address.RDMA == (plan.RDMACosts{}) || bytes.Compare(m.nonce[:], p.nonce[:]) > 0 {
		return false
	}
	pair := r.pair
	l.replace(p, func(ctx context.Context) {
		pairs, err := m.dialRail(ctx, p, pair)
		if err != nil {
			l.do(func() { l.railFailed(p, pairs, err) })
		}
	})
	return true
}

// railFailed records a failed attempt. pairs is the number of port pairs, or 0 if the failure was not that of a particular pair.
func (l *loop) railFailed(p *Peer, pairs int, err error) {
	r := &p.rail
	r.noPair = err == errNoPair
	if pairs > 0 {
		r.pairs, r.pair = pairs, r.pair+1
	}
	r.backOff(l.m.Now())
	log := l.m.log.Info
	if pairs > 0 && r.failures > pairs && !p.ended.Load() && !l.warnedOfRail {
		log, l.warnedOfRail = l.m.log.Warn, true
	}
	log("mesh: cannot move a link to RDMA; its frames stay on TCP", "peer", p.name, "reason", err)
}

// setRail records the rail that a link is now on. c is nil if it is on none.
func (l *loop) setRail(p *Peer, c *railConn) {
	r, now := &p.rail, l.m.Now()
	r.bytes.set(p, c != nil)
	if old := r.conn.Swap(c); old != nil {
		if now-p.attachedAt > steadyRail {
			r.failures = 0
		}
		r.backOff(now)
		if err := old.Failure(); err != nil {
			l.m.log.Warn("the RDMA link to a rank has failed; its frames take TCP until a rail works", "peer", p.name, "reason", err)
		}
	}
	if c != nil {
		r.worked = true
		l.heartbeat.start(l, p) // start heartbeats even for a peer on this host, because their rounds also check the rail
	}
}

// railPairs returns the pairs of a local and a remote port that can carry frames, in the order in which they are tried. Ports close to this
// process come first, and the ranks of a host start with different ones. The other combinations follow, in case the hosts are cabled
// differently.
func (m *Mesh) railPairs(t *handshake) ([]rails.Pair, error) {
	b, err := t.receive(msgRail)
	if err != nil {
		return nil, err
	}
	theirs, err := rma.ParsePorts(&codec.Decoder{Rest: b})
	if err != nil {
		return nil, err
	}
	var near, far []rails.Pair
	preferred := m.rails.Preferred(nil, false)
	for _, pair := range rails.Pairs(m.rails.Ports(), theirs) {
		switch r := m.rails.Rails()[pair.Local]; {
		case r.Messenger() == nil:
		case r.Mask()&preferred != 0:
			near = append(near, pair)
		default:
			far = append(far, pair)
		}
	}
	first := int(m.nonce[len(m.nonce)-1]) % max(len(near), 1)
	pairs := slices.Concat(near[first:], near[:first], far)
	if len(pairs) == 0 {
		return nil, errNoPair
	}
	return rails.WithOtherPartners(pairs, m.rails.Ports(), theirs), nil
}

// dialRail replaces the connection of a link with one on the nth pair of ports. Until it sends the ready message, the old connection still
// works: a redial may take over, and ctx may cancel it. If that pair fails, it returns the error together with the number of pairs.
func (m *Mesh) dialRail(ctx context.Context, p *Peer, nth int) (pairs int, err error) {
	c, err := m.dialTCP(ctx, p.address)
	if err != nil {
		return 0, err
	}
	defer c.Close()
	defer m.interruptOnClose(c)()
	stop := context.AfterFunc(ctx, func() { c.Close() })
	defer stop()
	t, err := m.openHandshake(m.ctx, c, forRail, p.nonce)
	if err != nil {
		return 0, err
	}
	all, err := m.railPairs(t)
	if err != nil {
		return 0, err
	}
	pairs, pair := len(all), all[nth%len(all)]
	defer t.closePipe()
	if err := m.connectRail(ctx, t, p, pair); err != nil {
		return pairs, fmt.Errorf("%s: %w", rails.Name(m.rails.Rails()[pair.Local].Port), err)
	}
	if !stop() || !m.tryBeginDial(p.nonce) {
		return 0, cmp.Or(ctx.Err(), errBusy)
	}
	defer m.loop.do(func() { m.endDial(p.nonce) }) // end the dial only after the loop has attached the connection, or a redial would replace it
	t.Within(redialTime)
	return 0, m.resumeOnRail(t, p, true)
}

// connectRail runs the dialler's side of a forRail handshake, up to and including the probe.
func (m *Mesh) connectRail(ctx context.Context, t *handshake, p *Peer, pair rails.Pair) (err error) {
	t.pipe, err = m.loop.hubs.newPipe(m.rails.Rails()[pair.Local], p.id)
	if err != nil {
		return err
	}
	if err := t.send(msgRail, append([]byte{byte(pair.Remote)}, t.pipe.Address()...)); err != nil {
		return err
	}
	address, err := t.receive(msgRail)
	if err != nil {
		return err
	}
	if err := t.pipe.Connect(address); err != nil {
		return err
	}
	return probePipe(ctx, t.pipe)
}

// probePipe sends a probe through a new pipe, because setting up a connection can succeed even if the rail delivers nothing. The loop polls
// the pipe's hub meanwhile.
func probePipe(ctx context.Context, pipe *rdmapipe.Pipe) error {
	ctx, cancel := context.WithTimeoutCause(ctx, probeTime, fmt.Errorf("a test message was not acknowledged in %v", probeTime))
	defer cancel()
	pipe.Probe()
	for pause := 50 * time.Microsecond; ; pause = min(2*pause, 20*time.Millisecond) {
		if done, err := pipe.Flushed(); done || err != nil {
			return err
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// acceptRail runs the acceptor's side of a forRail handshake (see dialRail).
func (m *Mesh) acceptRail(t *handshake) error {
	p := m.Peer(t.addr.Nonce)
	if p == nil || p.useShm {
		return t.refuse(errUnknown)
	}
	var ports codec.Encoder
	rma.AppendPorts(&ports, m.rails.Ports())
	if err := t.send(msgRail, ports); err != nil {
		return err
	}
	b, err := t.receive(msgRail)
	if err != nil {
		return err
	}
	all := m.rails.Rails()
	if len(b) == 0 || int(b[0]) >= len(all) || all[b[0]].Messenger() == nil {
		return t.refuse(refused("it has no such RDMA port for frames"))
	}
	defer t.closePipe()
	t.pipe, err = m.loop.hubs.newPipe(all[b[0]], p.id)
	if err == nil {
		err = t.pipe.Connect(b[1:])
	}
	if err != nil {
		return t.refuse(refused("at %s, %s: %v", m.cfg.Name, rails.Name(all[b[0]].Port), err))
	}
	if err := t.send(msgRail, t.pipe.Address()); err != nil {
		return err
	}
	return m.resumeOnRail(t, p, false)
}

// resumeOnRail ends the handshake of a rail, and gives its pipe and its socket to the link.
func (m *Mesh) resumeOnRail(t *handshake, p *Peer, dialler bool) error {
	m.addHandshake(p)
	peerHas, gen, err := t.exchangeReady(dialler, p.base.Reset)
	if err != nil {
		m.endHandshake(p)
		return err
	}
	return m.passToLoop(p, t, nil, peerHas, gen, dialler)
}

// closePipe closes the pipe of a handshake, unless it was passed to a link.
func (t *handshake) closePipe() {
	if t.pipe != nil {
		t.pipe.Close()
	}
}
