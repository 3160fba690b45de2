package mesh

import (
	"log/slog"
	"strings"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/wire"
)

// heartbeater sends a heartbeat to each peer on another host at that link's interval, and reports the peers from which no byte has arrived for
// HeartbeatLimit. Time during which the loop itself did not run does not count as a peer's silence. loop.runMu guards it.
//
// No frame is delivered while heartbeats are sent. A round over many peers is therefore divided into turns, which are spread over the interval.
type heartbeater struct {
	next   time.Duration // when the method run must next be called; 0: no peer is on another host or on a rail
	send   time.Duration // when the next turn of heartbeats is due
	round  time.Duration // the shortest interval of any link so far
	turn   uint64        // counts the turns
	now    time.Duration // the time of the loop's current iteration
	n      uint64
	silent silenceLog
}

// beats has the intervals of one link's heartbeats.
type beats struct {
	out, in time.Duration
	limit   time.Duration // the shorter one of the two ends
	sentAt  time.Duration
}

func beatsWith(cfg *Config, peer *Address) beats {
	self := &Address{HeartbeatEvery: cfg.HeartbeatEvery, HeartbeatLimit: cfg.HeartbeatLimit}
	return beats{out: self.beatsTo(peer), in: peer.beatsTo(self), limit: min(self.HeartbeatLimit, peer.HeartbeatLimit)}
}

const (
	beatsInTurn = 6  // on average; the peers are divided by their ids
	maxTurns    = 50 // of a round
)

// silenceLog collects the names of silent peers for one heartbeat interval. When a host fails, all its processes fall silent within that
// time, and are logged in one line.
type silenceLog struct {
	names []string
	at    time.Duration // when the collected names are to be logged
}

func (m *silenceLog) add(name string, now, every time.Duration) {
	if len(m.names) == 0 {
		m.at = now + every
	}
	m.names = append(m.names, name)
}

// flush logs the collected names if that is due, or at once if last is set.
func (m *silenceLog) flush(log *slog.Logger, now, limit time.Duration, last bool) {
	if len(m.names) > 0 && (last || now >= m.at) {
		log.Warn("no heartbeat from ranks on other hosts", "silent", strings.Join(m.names, ", "), "for", limit)
		m.names = nil
	}
}

func (b *heartbeater) start(l *loop, p *Peer) {
	if b.next == 0 || p.beats.out < b.round {
		b.round, b.next, b.send = p.beats.out, l.m.Now(), l.m.Now()
	}
}

// discountDelay detects that the loop is late, because it was not scheduled or the handler was slow. The delay is not counted as silence.
func (b *heartbeater) discountDelay(l *loop, now time.Duration) {
	b.now = now
	if b.next == 0 {
		return
	}
	if d := now - b.next; d > b.round {
		for _, p := range l.remotePeers {
			p.excuse(d, now)
		}
		b.next = now
	}
}

// onFrame records that a complete frame has arrived from a peer.
func (b *heartbeater) onFrame(l *loop, p *Peer) {
	p.onFrame(b.now)
	b.clearSilent(l, p)
}

// clearSilent calls Handler.Heard for a silent peer from which something has arrived, unless its link is still stalled.
func (b *heartbeater) clearSilent(l *loop, p *Peer) {
	if p.silent.Load() && !p.stalled(b.now) {
		p.silent.Store(false)
		l.needsTick = true
		l.h.Heard(p)
	}
}

// opEcho marks a heartbeat that asks the peer to answer with a large, padded heartbeat.
const opEcho = 1

// padding is the payload of a large heartbeat. It fills several packets at any MTU.
var padding [32 << 10]byte

// sendPadded sends a large heartbeat, to test whether the network path delivers large packets. The link itself may carry only small frames,
// while large data travels by one-sided access on other connections. If the path drops large packets, this heartbeat makes the link stall
// too, which leads to an eviction instead of a hang.
func (p *Peer) sendPadded(op uint8) {
	if p.mem == nil {
		_ = p.base.SendHeader(wire.Header{Kind: wire.KindHeartbeat, Op: op, Length: uint32(len(padding))}, padding[:], nil)
	}
}

// Echo tests the link with a large frame in each direction, once. It returns a channel that is closed when both have arrived, or nil for a
// peer on this host.
func (p *Peer) Echo() <-chan struct{} {
	if p.mem != nil {
		return nil
	}
	if !p.echoAsked.Swap(true) {
		p.sendPadded(opEcho)
	}
	return p.echoed
}

// run sends the heartbeats that are due, and checks each peer. The loop calls it at the end of every iteration.
func (b *heartbeater) run(l *loop) {
	if b.next == 0 {
		return
	}
	now := l.m.Now()
	b.discountDelay(l, now)
	if now < b.next {
		return
	}
	if len(l.remotePeers) == 0 && l.onRails() == 0 {
		b.silent.flush(l.m.log, now, l.m.cfg.HeartbeatLimit, true)
		b.next = 0
		return
	}
	b.sendDue(l, now)
	b.next = b.send
	for i := 0; i < len(l.remotePeers); i++ {
		b.checkPeer(l, l.remotePeers[i])
	}
	b.silent.flush(l.m.log, now, l.m.cfg.HeartbeatLimit, false)
}

// sendDue takes the turns that are due. A loop that is late takes several, but at most one round.
func (b *heartbeater) sendDue(l *loop, now time.Duration) {
	if now < b.send {
		return
	}
	peers := max(len(l.remotePeers), l.onRails())
	turns := uint64(min((peers+beatsInTurn-1)/beatsInTurn, maxTurns))
	between := b.round / time.Duration(turns)
	due := min(1+uint64((now-b.send)/between), turns)
	for _, p := range l.byID {
		if (p.id%turns+turns-b.turn%turns)%turns < due {
			b.beat(l, p, now)
		}
	}
	b.turn += due
	b.send = max(b.send+time.Duration(due)*between, now+between/2)
}

// beat shows a peer that this process is alive, unless other frames have done so since the last round.
func (b *heartbeater) beat(l *loop, p *Peer, now time.Duration) {
	if p.beats.out > b.round && now-p.beats.sentAt < p.beats.out-b.round { // another link has a shorter limit
		return
	}
	p.beats.sentAt = now
	onRail := l.checkRail(p)
	if p.mem != nil || p.ended.Load() {
		return
	}
	cfg := &l.m.cfg
	_, sent := p.base.Bytes()
	// Leaving a heartbeat out can double the pause between two frames. On a rail, the byte on the socket is the heartbeat.
	busy := sent != p.sentAtBeat && (onRail || 4*p.beats.out <= p.beats.limit)
	b.n++
	switch {
	case p.link != p.base && p.base.Down() == nil:
		_ = p.link.Send(&device.Frame{Header: wire.Header{Kind: wire.KindHeartbeat, Seq: b.n, World: cfg.World}})
	case p.link == p.base && !busy:
		p.base.Beat(wire.KindHeartbeat, b.n)
	}
	_, p.sentAtBeat = p.base.Bytes()
	l.maintainLifeline(p, now)
}

// checkPeer reports a peer that has fallen silent. It also replaces a connection on which nothing arrives, because after an outage TCP may
// wait much longer for its next retransmission.
func (b *heartbeater) checkPeer(l *loop, p *Peer) {
	if p.endPeriod(b.now) && b.now-p.attachedAt > p.limit/2 {
		defer l.reconnect(p)
	}
	switch {
	case p.silent.Load():
		return
	case p.stalled(b.now):
		l.m.log.Warn("the link to a rank passes heartbeats but no data; check that the MTU is the same along its path", "peer", p.name, "at", p.address.TCP)
	case p.mute(b.now):
		b.silent.add(p.name, b.now, p.beats.in)
	default:
		b.next = min(b.next, p.heard+p.limit+1) // wake when the limit expires, even between two rounds
		return
	}
	p.silent.Store(true)
	l.h.Silent(p)
}
