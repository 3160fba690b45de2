package collectives

import (
	"slices"
	"sync/atomic"

	"github.com/serry-project/serry/internal/base/ops"
)

// In a large group, a frame that is the same for all members of a host crosses to that host once. One member
// there, the gateway, receives it on its event loop and publishes it in its own shared memory. Three things
// travel that way:
//
//   - A summary has a rank's call, and the part that it gives to all ranks for which it has no rows (summary.go).
//   - The last rank of a host to join the completion hop announces the hold of all (decide.go).
//   - One rank acknowledges the operations that its whole host has completed (hostacks.go).
//
// A receiver accepts each of these directly too, so the ranks need not agree on how they send. A rank uses a
// gateway only after that has offered itself in the current version. A rank that has waited for askAfter asks all
// others to send directly (ask.go). The death of a gateway needs no recovery: a rank copies the summaries before it
// joins the hop, so an operation at or below a cut needs nothing more from a gateway.

// hostMap divides the members of a version into hosts. It follows from the view, except for shares.
type hostMap struct {
	others   []*remoteHost
	of       []*remoteHost // by rank; nil for the members of this rank's host
	served   []*remoteHost // the hosts whose gateway is this rank
	gateways []*peer       // the gateways of this host whose memory this rank can read, including itself
	shares   bool          // this rank shares memory with all members of its host
}

// remoteHost is the members of a version on one other host.
type remoteHost struct {
	members  []*peer
	entrance *peer // the gateway there, for frames from this rank's host
	gateway  *peer // the gateway here, for frames from there; nil if this rank cannot read its memory
	place    int   // distinguishes the hosts that have the same gateway here

	acked atomic.Uint64 // the last operation that the host is known to have acknowledged
}

// mapHosts returns the hostMap of a version, or nil if its members send to each other directly. Each group has other
// gateways, which spreads the work even if there are few hosts.
func mapHosts(v *Version, rank int, group uint64) *hostMap {
	var hosts [][]*peer
	index := map[uint64]int{}
	for _, p := range v.peers {
		if p == nil {
			continue
		}
		if _, known := index[p.Host]; !known {
			index[p.Host], hosts = len(hosts), append(hosts, nil)
		}
		hosts[index[p.Host]] = append(hosts[index[p.Host]], p)
	}
	if v.peers[rank] == nil || !ops.ByHost(v.N, len(hosts)) {
		return nil
	}
	gatewayOf := func(from, to int) (_ *peer, place int) {
		turn, n := (from-to+len(hosts))%len(hosts)-1, len(hosts[to])
		return hosts[to][(turn+int(group%uint64(n)))%n], turn / n
	}
	readable := func(p *peer) bool { return p.Rank == rank || p.Arena != nil }
	home := index[v.peers[rank].Host]
	m := &hostMap{of: make([]*remoteHost, len(v.peers))}
	m.shares = !slices.ContainsFunc(hosts[home], func(p *peer) bool { return !readable(p) })
	for i := 1; i < len(hosts); i++ {
		there := (home + i) % len(hosts)
		h := &remoteHost{members: hosts[there]}
		h.entrance, _ = gatewayOf(home, there)
		if g, place := gatewayOf(there, home); readable(g) {
			h.gateway, h.place = g, place
		}
		m.add(h, rank)
	}
	return m
}

func (m *hostMap) add(h *remoteHost, rank int) {
	m.others = append(m.others, h)
	for _, p := range h.members {
		m.of[p.Rank] = h
	}
	if h.gateway != nil && h.gateway.Rank == rank {
		m.served = append(m.served, h)
	}
	if h.gateway != nil && !slices.Contains(m.gateways, h.gateway) {
		m.gateways = append(m.gateways, h.gateway)
	}
}

// gatewayFor returns the member of this host that publishes what a remote rank sends, or nil.
func (m *hostMap) gatewayFor(rank int) *peer {
	if m == nil || m.of[rank] == nil {
		return nil
	}
	return m.of[rank].gateway
}
