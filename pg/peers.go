package pg

import (
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/mesh"
)

// peerTable holds the link to each other member of the current view. Only the event loop changes it once the process is a member. Any
// goroutine may read it.
type peerTable struct {
	proc *process

	mu    sync.Mutex // guards links
	links map[fault.ID]Peer
}

// add records the links to the members of a view, and counts the ranks on this host.
func (t *peerTable) add(v *fault.View) {
	t.mu.Lock()
	defer t.mu.Unlock()
	local := 0
	for _, m := range v.Members {
		if m.Host == t.proc.ground.Host() {
			local++
		}
		if t.links[m.ID] == nil {
			if p := t.proc.peerByNonce(m.Nonce); p != nil {
				t.links[m.ID] = p
			}
		}
	}
	t.proc.localRanks.Store(int32(local))
	t.proc.cores.Store(int32(t.proc.ground.Cores()))
}

// get returns the link to a member, or nil.
func (t *peerTable) get(id fault.ID) Peer {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.links[id]
}

// remove forgets a lost member, and returns its link, or nil.
func (t *peerTable) remove(id fault.ID) Peer {
	t.mu.Lock()
	defer t.mu.Unlock()
	p := t.links[id]
	delete(t.links, id)
	return p
}

// all returns the links in no particular order.
func (t *peerTable) all() []Peer {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Collect(maps.Values(t.links))
}

// running returns the group ranks of those members in ms that are not known to be dead. This process is not among them.
func (t *peerTable) running(ms []collectives.Member) (ranks Set) {
	for _, m := range ms {
		if p := t.get(fault.ID{Slot: m.Slot, Inc: m.Inc}); p != nil && !p.Dead() {
			ranks.Add(m.Rank)
		}
	}
	return ranks
}

// member describes a member of a view, and its link, to package collectives. rank is its group rank.
func (t *peerTable) member(rank int, x *fault.Member) collectives.Member {
	id, d := x.ID, t.proc.ground.Describe(x)
	m := collectives.Member{Rank: rank, Slot: id.Slot, Inc: id.Inc, Host: d.Host, Cores: d.Cores, Costs: d.Costs, RDMA: d.RDMA, Addresses: d.Addresses}
	if id == t.proc.id() {
		m.Arena = t.proc.ground.Arena()
		return m
	}
	if p := t.get(id); p != nil {
		m.Arena, m.Send, m.Remote, m.Gathers = p.Arena(), p.Send, remoteOf(p), gathers(p)
		if p, ok := p.(*mesh.Peer); ok && m.Arena != nil {
			m.Private = p.Private()
		}
	} else {
		m.Send = func(*device.Frame) error { return fmt.Errorf("%w: slot %d", device.ErrLost, id.Slot) }
	}
	return m
}

// membersOf returns the members of a view that hold the given world ranks, apart from the absent ones.
func (t *peerTable) membersOf(ranks []int, v *fault.View, absent Set) (ms []collectives.Member) {
	at := 0
	for i, m := range v.Members {
		for at < len(ranks) && ranks[at] < m.Slot {
			at++
		}
		if at < len(ranks) && ranks[at] == m.Slot && !absent.Has(m.Slot) {
			ms = append(ms, t.member(at, &v.Members[i]))
		}
	}
	return ms
}
