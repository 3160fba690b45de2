package mesh

import (
	"errors"
	"fmt"
	"slices"
	"syscall"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/device/stream"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/transport/rdmapipe"
)

// attach gives p's link the connection that a handshake has made. If pipe is not nil, it carries the frames.
func (l *loop) attach(p *Peer, fds []int, pipe *rdmapipe.Pipe, peerHas, gen uint64, dialler bool) {
	var rail *railConn
	var err error
	if pipe != nil {
		rail = &railConn{Pipe: pipe, sock: fds[0], closing: &l.hubs.closing}
		err = p.base.AttachPipe(rail, peerHas, gen)
	} else {
		err = p.base.Attach(fds[0], peerHas, gen, fds[1:]...)
	}
	if err != nil {
		if err != stream.ErrStale {
			l.m.log.Warn("mesh: cannot resume a link", "peer", p.name, "error", err)
		}
		if p.started {
			l.onDisconnect(p)
		} else if err == stream.ErrStale {
			l.onDisconnect(p) // treat the link as disconnected, because the newer handshake that replaces this one may fail
		}
		return
	}
	p.cancelReplacement()
	p.dialer.Store(dialler)
	p.beats = beatsWith(&l.m.cfg, p.address)
	l.setRail(p, rail)
	p.attachedAt = l.m.Now()
	if p.ended.Load() {
		p.base.Close()
		return
	}
	l.byID[p.id] = p
	if !l.register(p) {
		return
	}
	if !p.started {
		p.started = true
		p.liveness = liveness{limit: l.m.cfg.HeartbeatLimit, heard: p.attachedAt, data: p.attachedAt}
		if p.mem != nil {
			l.startWatch(p)
			l.dumps.start(l)
		} else {
			l.remotePeers = append(l.remotePeers, p)
			l.heartbeat.start(l, p)
		}
		if !p.useShm {
			l.setDataPeers(append(slices.Clip(l.dataPeers), p))
		}
		l.m.log.Info("mesh: linked", "peer", p.name, "link", p.link.Caps().Name, "why", p.linkReason)
		l.h.Linked(p)
		close(p.linked)
	} else {
		l.m.log.Info("mesh: reconnected", "peer", p.name, "link", p.link.Caps().Name, "rdma", rail != nil)
		if p.periods > 0 || p.Health().Faint {
			p.reconnectRemote()
		}
	}
	l.poll(p)
}

// register adds a new connection to epoll, or updates whether epoll waits for it to be writable. It returns false if the link has no
// connection.
func (l *loop) register(p *Peer) bool {
	n, write := p.base.Attached(), p.base.Pending()
	rail := p.rail.conn.Load()
	write = write && rail == nil // on a rail, the hub reports when there is room to write, so epoll need not
	if n == p.polledConn && write == p.polledWrite {
		return true
	}
	want := host.ReadyIn | host.ReadyPeerClosed
	if write {
		want |= host.ReadyOut
	}
	ep := l.data
	if p.useShm {
		ep = l.ep
	}
	var err error
	watch := func(fd int) {
		if n == p.polledConn {
			err = ep.Mod(fd, want, p.id<<tokenBits|tokenLink)
		} else {
			err = ep.Add(fd, want, p.id<<tokenBits|tokenLink)
		}
	}
	ok := rail == nil && p.base.WithFd(watch) || rail != nil && rail.withSocket(watch)
	if err != nil {
		l.m.log.Error("mesh: epoll", "peer", p.name, "error", err)
	}
	if ok {
		p.polledConn, p.polledWrite = n, write
	}
	return ok
}

// poll reads and writes what it can on one link without blocking, and then acts on the link's state.
func (l *loop) poll(p *Peer) {
	if p.ended.Load() || !p.started || p.failed {
		return
	}
	var err error
	if l.inCaller && p.link == p.base {
		_, err = p.base.PollBriefly(p.deliver)
	} else {
		_, err = p.link.Poll(p.deliver)
	}
	if in, _ := p.base.Bytes(); in != p.bytesIn && p.mem == nil && p.link == p.base && !p.ended.Load() {
		p.bytesIn = in
		p.onData(l.heartbeat.now)
		l.heartbeat.clearSilent(l, p)
	}
	switch {
	case p.ended.Load(): // the handler has forgotten the peer while handling a frame
	case p.saidBye:
		l.reportDeath(p, DeathClosed)
	case err != nil:
		p.failed = true
		l.m.log.Warn("mesh: link error", "peer", p.name, "error", err)
	case p.base.Down() != nil:
		l.onDisconnect(p)
	default:
		l.register(p)
		l.tuneLink(p)
		if c := p.rail.conn.Load(); c != nil && c.Unread() { // epoll does not report unread data on a rail
			p.requestPoll()
		}
	}
}

// givesLoopWork reports whether a caller that has delivered such a frame must wake the event loop.
func givesLoopWork(k wire.Kind) bool {
	switch k {
	case wire.KindData, wire.KindSummary, wire.KindHold, wire.KindStep, wire.KindGrant, wire.KindP2P:
		return false
	}
	return true
}

// onFrame dispatches a frame that a link has delivered.
func (l *loop) onFrame(p *Peer, f *device.Frame) {
	if p.saidBye || p.forgotten.Load() {
		return
	}
	l.needsTick = l.needsTick || givesLoopWork(f.Kind)
	if f.Kind >= wire.KindData && f.Kind != wire.KindReport {
		p.rail.want()
	}
	if p.mem == nil {
		l.heartbeat.onFrame(l, p)
	}
	switch {
	case f.Kind >= wire.KindControl && f.World != l.m.cfg.World:
	case f.Kind >= wire.KindData && l.m.cfg.Data != nil:
		l.m.cfg.Data(p, f)
	case f.Kind >= wire.KindControl:
		l.h.Frame(p, f)
	case f.Kind == wire.KindGrant:
		p.grantFrame(f)
	case f.Kind == wire.KindHeartbeat && f.Op == opEcho:
		p.sendPadded(0)
	case f.Kind == wire.KindHeartbeat && int(f.Length) == len(padding) && !p.gotEcho:
		p.gotEcho = true
		close(p.echoed)
	case f.Kind == wire.KindHello && f.Op == opBye:
		p.saidBye = true
	}
}

// opBye marks the last frame that a process sends when it closes its mesh.
const opBye = 1

// reconnect drops the connection of a link, if it has one, and dials another.
func (l *loop) reconnect(p *Peer) {
	if !p.ended.Load() && p.base.Down() == nil {
		_, _ = p.base.Reset()
		l.onDisconnect(p)
	}
}

// onDisconnect handles a link without a connection. It reports the peer's death if that is proved, and otherwise starts a redial.
func (l *loop) onDisconnect(p *Peer) {
	if p.ended.Load() {
		return
	}
	if p.mem != nil && p.mem.ownerDead() {
		l.reportDeath(p, DeathUnplugged)
		return
	}
	if p.exited && p.base.Down() != nil {
		l.reportDeath(p, DeathReported)
		return
	}
	if p.base.Down() != nil {
		l.setRail(p, nil)
	}
	p.cancelReplacement()
	if p.redialing {
		return
	}
	p.redialing = true
	l.m.log.Info("mesh: connection lost", "peer", p.name, "error", p.base.Down())
	first := time.Duration(0)
	if !p.dialer.Load() {
		first = 300 * time.Millisecond // let the peer redial first, because it dialled the last connection
	} else if l.m.Now()-p.attachedAt < time.Second || l.m.handshakePending(p) {
		first = 50 * time.Millisecond // pause briefly: the new connection might break again at once, or a handshake may be about to finish
	}
	l.m.spawn(func() { l.m.redial(p, first) })
}

// onRedialDone handles the end of a redial. An error means that the link is permanently lost.
func (l *loop) onRedialDone(p *Peer, err error) {
	p.redialing = false
	if err == nil {
		if p.base.Down() != nil {
			l.onDisconnect(p)
		}
		return
	}
	if p.ended.Load() || p.base.Down() == nil {
		return
	}
	p.base.Fail(fmt.Errorf("%w: %s: %w", device.ErrLost, p.name, err))
	if isForgotten(err) { // normal for a rank that is leaving; the handler reports a real eviction
		l.m.log.Info("mesh: a peer no longer counts this process as a member", "peer", p.name)
	} else {
		l.m.log.Warn("mesh: link permanently lost", "peer", p.name, "error", err)
	}
	if p.mem != nil && errors.Is(err, syscall.ECONNREFUSED) {
		// The process is alive, or its pidfd would have reported an exit first. But it no longer listens, so it has closed its mesh.
		l.reportDeath(p, DeathUnheard)
		return
	}
	if h, ok := l.h.(Refuser); ok && isForgotten(err) {
		h.Refused(p, err)
	}
}
