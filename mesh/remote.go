package mesh

import (
	"sync"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/internal/transport/rma"
)

// remote holds a Peer's connections for one-sided access, which are created on first use. mu guards peer and closed.
type remote struct {
	at peernet.Address

	mu     sync.Mutex
	peer   *peernet.Peer
	closed bool
}

// Remote gives one-sided access to the peer's Regions. It connects when it is first used, and is closed when the peer dies or is
// forgotten.
func (p *Peer) Remote() device.Remote {
	r := &p.remote
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.peer == nil {
		r.peer = p.m.channel.Peer(r.at)
		if r.closed {
			_ = r.peer.Close()
		}
		if remote, ok := r.peer.Remote().(*rma.Remote); ok {
			remote.SetRelay(grantRelay{p})
			remote.OnStall(func() { p.m.loop.do(func() { p.sendPadded(opEcho) }) })
		}
	}
	return r.peer.Remote()
}

// Bulk returns the name of the transport for large data. That is "rdma" if both sides have RDMA and Remote has not fallen back to another
// transport. Otherwise it is the transport of the link. Bulk makes no connection.
func (p *Peer) Bulk() string {
	p.remote.mu.Lock()
	peer := p.remote.peer
	p.remote.mu.Unlock()
	link := p.link.Caps().Name
	if link == "tcp" && p.m.rails != nil && p.address.RDMA != (plan.RDMACosts{}) && (peer == nil || peer.Remote().Caps().Name == "rdma") {
		return "rdma"
	}
	return link
}

// reconnectRemote tells the connections of Remote, if there are any, that an outage has ended. It does not block.
func (p *Peer) reconnectRemote() {
	p.remote.mu.Lock()
	peer := p.remote.peer
	p.remote.mu.Unlock()
	if peer == nil {
		return
	}
	p.m.spawn(func() {
		if remote, ok := peer.Remote().(*rma.Remote); ok {
			remote.Reconnect()
		}
	})
}

// closeRemote ends one-sided access in both directions. It does not block, because the loop calls it.
func (p *Peer) closeRemote() {
	r := &p.remote
	r.mu.Lock()
	peer := r.peer
	r.closed = true
	r.mu.Unlock()
	p.m.spawn(func() {
		p.m.channel.Disconnect(r.at.Session) // a paused process never disconnects by itself, so its queue pairs here would otherwise stay for ever
		p.m.registered.DropAll()             // invalidates the remote keys that the peer knows
		if peer != nil {
			_ = peer.Close()
		}
	})
}
