package mesh

import (
	"fmt"
	"slices"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/host"
)

// onDeathWord is called on a thread of the DeathWatch when a peer's death word has been marked.
func (l *loop) onDeathWord(id uint64) {
	l.do(func() {
		if p := l.byID[id]; p != nil {
			l.reportDeath(p, DeathMarked)
		}
		l.releaseEvicted(l.evicted[id])
	})
}

func (l *loop) startWatch(p *Peer) {
	if p.mem.watch != noWatcher {
		if err := l.watch.Add(p.id, host.RobustWord(p.mem.death, int(p.mem.watch))); err != nil {
			l.m.log.Warn("mesh: cannot watch a peer's robust futex", "peer", p.name, "error", err)
		}
	}
	if p.mem.pidfd >= 0 {
		if err := l.ep.Add(p.mem.pidfd, host.ReadyIn, p.id<<tokenBits|tokenPidfd); err != nil {
			l.m.log.Warn("mesh: cannot watch a peer's pidfd", "peer", p.name, "error", err)
		}
	}
}

// reportDeath delivers the remaining frames of p, and then calls Handler.Died. It does so at most once for a peer.
func (l *loop) reportDeath(p *Peer, why Death) {
	if p.ended.Load() || !p.started {
		return
	}
	if l.hubs.poll() {
		l.wake() // the hubs have delivered events for other links too, which the loop must handle
	}
	for range 8 {
		if n, err := p.link.Poll(p.deliver); n == 0 || err != nil || p.ended.Load() {
			break
		}
	}
	if p.ended.Swap(true) {
		return
	}
	p.death.Store(uint32(why))
	p.dead.Store(true)
	p.base.Fail(fmt.Errorf("%w: %s is dead: %v", device.ErrLost, p.name, why))
	p.closeRemote()
	l.unwatch(p)
	p.release.Do(func() { l.m.seg.freeDeathWord(p.deathIndex) })
	l.m.log.Info("mesh: peer died", "peer", p.name, "why", why.String())
	l.needsTick = true
	l.h.Died(p)
}

// unwatch stops polling p's link and watching for its death.
func (l *loop) unwatch(p *Peer) {
	l.unlink(p)
	l.stopDeathWatch(p)
}

func (l *loop) unlink(p *Peer) {
	delete(l.byID, p.id)
	p.lifelines.close()
	p.rail.conn.Store(nil)
	l.setDataPeers(slices.DeleteFunc(slices.Clone(l.dataPeers), func(q *Peer) bool { return q == p }))
	for i, q := range l.remotePeers {
		if q == p {
			l.remotePeers = append(l.remotePeers[:i], l.remotePeers[i+1:]...)
			break
		}
	}
	if p.link != p.base {
		_ = p.link.Close()
	}
}

// stopDeathWatch stops watching p's pidfd and death word.
func (l *loop) stopDeathWatch(p *Peer) {
	if p.mem != nil && p.started {
		if p.mem.pidfd >= 0 {
			_ = l.ep.Del(p.mem.pidfd)
			p.mem.closePidfd()
		}
		l.watch.Remove(p.id)
	}
}

// drop runs on the loop when a peer is forgotten. The process may still be running, and may still watch the death word that we assigned to
// it. That word cannot be given to another peer until the process has exited or closed its mesh. So the loop keeps watching for its exit,
// and the peer's segment stays mapped until then.
func (l *loop) drop(p *Peer) {
	if p.dead.Load() {
		return
	}
	l.unlink(p)
	if p.mem == nil || !p.started {
		return
	}
	l.evicted[p.id] = p
	if p.mem.ownerDead() { // the peer has died between Forget and this call, so its death word is free already
		l.releaseEvicted(p)
	}
}

// releaseEvicted frees the death word of a forgotten peer that has exited or closed its mesh. p may be nil.
func (l *loop) releaseEvicted(p *Peer) {
	if p == nil {
		return
	}
	delete(l.evicted, p.id)
	l.stopDeathWatch(p)
	p.release.Do(func() { l.m.seg.freeDeathWord(p.deathIndex) })
}
