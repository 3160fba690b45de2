package rails

import (
	"cmp"
	"math/bits"
	"slices"

	"github.com/serry-project/serry/device/rdma"
)

// Pair is a local and a remote port, by their indices.
type Pair struct{ Local, Remote int }

// How well two ports can be expected to reach each other. Only a test read tells whether they do.
const (
	apart      = iota
	linkLocal  // ranked low, because unused ports and virtual functions have such addresses too
	routed     // RoCE ports of one IP family
	sameSubnet // the same subnet, or two EFA ports
)

func nearness(a, b rdma.Port) int {
	x, y := a.IP.Addr().Unmap(), b.IP.Addr().Unmap()
	switch {
	case a.Fabric != b.Fabric, a.Fabric == rdma.InfiniBand && a.Subnet != b.Subnet:
		return apart
	case a.Fabric != rdma.RoCE:
		return sameSubnet
	case x.Is4() != y.Is4() || x.IsLinkLocalUnicast() != y.IsLinkLocalUnicast():
		return apart
	case x.IsLinkLocalUnicast():
		return linkLocal
	case x == y || a.IP.Contains(y) || b.IP.Contains(x):
		return sameSubnet
	}
	return routed
}

// Reachable reports whether two ports are worth a test read.
func Reachable(a, b rdma.Port) bool { return nearness(a, b) != apart }

// PairsWith is like Pairs, but considers only the remote ports in mask.
func PairsWith(local, remote []rdma.Port, mask uint64) (pairs []Pair) {
	var chosen []rdma.Port
	var index []int
	for i, p := range remote {
		if mask>>i&1 != 0 {
			chosen, index = append(chosen, p), append(index, i)
		}
	}
	for _, p := range Pairs(local, chosen) {
		pairs = append(pairs, Pair{p.Local, index[p.Remote]})
	}
	return pairs
}

// Match pairs the local ports in localMask with the remote ports in remoteMask, nearest first, and uses each port at most once. Among
// equally near ports it pairs those at the same position within their NUMA nodes, so that different ports get different partners.
func Match(local, remote []rdma.Port, localMask, remoteMask uint64) (pairs []Pair) {
	period := max(bits.OnesCount64(localMask<<(Max-len(local))), bits.OnesCount64(remoteMask<<(Max-len(remote))))
	for {
		var best Pair
		bestScore := 0
		for l, a := range local {
			for r, b := range remote {
				if localMask>>l&(remoteMask>>r)&1 == 0 {
					continue
				}
				if score := nearness(a, b)*Max - (l-r+Max*period)%period; score > bestScore {
					best, bestScore = Pair{l, r}, score
				}
			}
		}
		if bestScore == 0 {
			return pairs
		}
		pairs, localMask, remoteMask = append(pairs, best), localMask&^(1<<best.Local), remoteMask&^(1<<best.Remote)
	}
}

// Pairs chooses the pairs of ports to connect first. Each port gets a partner in its own subnet if there is one, and otherwise a routed
// one. Link-local addresses are paired only if nothing else is. As few ports as possible are used twice.
//
// Both lists are in PCI order, and equally good partners are taken in that order, which keeps traffic on its rail in a rail-optimised
// network. Lists of different lengths do not line up, so in that case ports with equal names are paired first.
func Pairs(local, remote []rdma.Port) []Pair {
	p := pairing{local: local, remote: remote, localUses: make([]int, len(local)), remoteUses: make([]int, len(remote))}
	p.pairAt(sameSubnet)
	p.pairAt(routed)
	if len(p.pairs) == 0 {
		p.pairAt(linkLocal)
	}
	return p.pairs
}

// WithOtherPartners appends the other pairs that are worth a test, for each local port in the order of pairs.
func WithOtherPartners(pairs []Pair, local, remote []rdma.Port) []Pair {
	for _, first := range pairs {
		for step := range remote {
			other := Pair{first.Local, (first.Remote + step) % len(remote)}
			if Reachable(local[other.Local], remote[other.Remote]) && !slices.Contains(pairs, other) {
				pairs = append(pairs, other)
			}
		}
	}
	return pairs
}

// pairing is the state of Pairs.
type pairing struct {
	local, remote         []rdma.Port
	localUses, remoteUses []int
	pairs                 []Pair
}

func (p *pairing) add(l, r int) {
	if l >= 0 && r >= 0 {
		p.pairs = append(p.pairs, Pair{l, r})
		p.localUses[l]++
		p.remoteUses[r]++
	}
}

// pairAt gives each port that has no partner yet one of the given nearness.
func (p *pairing) pairAt(near int) {
	for l, a := range p.local {
		for r, b := range p.remote {
			if len(p.local) != len(p.remote) && p.localUses[l]+p.remoteUses[r] == 0 && Name(a) == Name(b) && a.Gbps == b.Gbps && nearness(a, b) == near {
				p.add(l, r)
			}
		}
	}
	for l, a := range p.local {
		if p.localUses[l] == 0 {
			p.add(l, partner(a, near, p.remote, p.remoteUses))
		}
	}
	for r, b := range p.remote {
		if p.remoteUses[r] > 0 {
			continue
		}
		// Pair a leftover remote port only if it is not much slower than the local port, and the local port has no nearer partner.
		l := partner(b, near, p.local, p.localUses)
		nearer := func(other rdma.Port) bool { return nearness(p.local[l], other) > near }
		if l >= 0 && !slower(b, p.local[l]) && !slices.ContainsFunc(p.remote, nearer) {
			p.add(l, r)
		}
	}
}

// slower reports whether a is known to have less than half of b's speed.
func slower(a, b rdma.Port) bool { return a.Gbps > 0 && a.Gbps < b.Gbps/2 }

// partner returns the index of the least used port in others that has the given nearness to a, or -1. Much slower ports are chosen last.
func partner(a rdma.Port, near int, others []rdma.Port, uses []int) int {
	cost := func(i int) int {
		if slower(others[i], a) {
			return uses[i] + 2*Max
		}
		return uses[i]
	}
	best := -1
	for i, b := range others {
		if nearness(a, b) == near && (best < 0 || cost(i) < cost(best)) {
			best = i
		}
	}
	return best
}

// inPCIOrder sorts adapters by the PCI address of their device. Adapters without an address come first, in their original order.
func inPCIOrder(adapters []rdma.Adapter, address func(device string) string) []rdma.Adapter {
	return slices.SortedStableFunc(slices.Values(adapters), func(a, b rdma.Adapter) int {
		return cmp.Compare(address(a.Port().Device), address(b.Port().Device))
	})
}
