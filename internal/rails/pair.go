package rails

import "github.com/serry-project/serry/device/rdma"

// Pair is a local and a remote port, by their indices.
type Pair struct{ Local, Remote int }

// How well two ports can be expected to reach each other.
const (
	apart      = iota
	routed     // RoCE ports of one IP family
	sameSubnet // or two EFA ports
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
	case x == y || a.IP.Contains(y) || b.IP.Contains(x):
		return sameSubnet
	}
	return routed
}

// PairsWith is Pairs for the remote ports in a bit mask. If ports share subnets, it pairs only those.
func PairsWith(local, remote []rdma.Port, mask uint64) (pairs []Pair) {
	var chosen []rdma.Port
	var index []int
	for i, p := range remote {
		if mask>>i&1 != 0 {
			chosen, index = append(chosen, p), append(index, i)
		}
	}
	for _, p := range Pairs(local, chosen) {
		if nearness(local[p.Local], chosen[p.Remote]) == bestNearness(local, remote) {
			pairs = append(pairs, Pair{p.Local, index[p.Remote]})
		}
	}
	return pairs
}

// bestNearness returns the nearness of the nearest two ports, and at least routed.
func bestNearness(local, remote []rdma.Port) int {
	n := routed
	for _, a := range local {
		for _, b := range remote {
			n = max(n, nearness(a, b))
		}
	}
	return n
}

// Pairs chooses the ports to connect. It pairs ports of one subnet, and relies on routing only if no two ports share a subnet. Each
// port that has such a partner is used, and as few as possible twice. Among equal partners a port takes that of its own name, or
// else the next in order, which keeps traffic on its rail in a rail-optimised network.
func Pairs(local, remote []rdma.Port) (pairs []Pair) {
	least := bestNearness(local, remote)
	localUses, remoteUses := make([]int, len(local)), make([]int, len(remote))
	add := func(l, r int) {
		if l >= 0 && r >= 0 {
			pairs = append(pairs, Pair{l, r})
			localUses[l]++
			remoteUses[r]++
		}
	}
	for l, a := range local {
		for r, b := range remote {
			if localUses[l]+remoteUses[r] == 0 && Name(a) == Name(b) && nearness(a, b) == least {
				add(l, r)
			}
		}
	}
	partner := func(a rdma.Port, others []rdma.Port, uses []int) int {
		best := -1
		for i, b := range others {
			if nearness(a, b) == least && (best < 0 || uses[i] < uses[best]) {
				best = i
			}
		}
		return best
	}
	for l, a := range local {
		if localUses[l] == 0 {
			add(l, partner(a, remote, remoteUses))
		}
	}
	for r, b := range remote {
		if remoteUses[r] == 0 {
			add(partner(b, local, localUses), r)
		}
	}
	return pairs
}
