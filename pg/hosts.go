package pg

import (
	"slices"

	"github.com/serry-project/serry/fault"
)

// firstHosts returns, by rank, the host of the first process that had each rank of the group, or 0 if the rank was vacant then. It is
// equal on all members, whatever they have learned of losses, and changes only when the world grows. The caller must not change it.
func (g *Group) firstHosts() []uint64 {
	if hosts := g.hosts.Load(); hosts != nil {
		return *hosts
	}
	return nil
}

// noteHosts extends firstHosts to all of the group's ranks below the view's size.
func (g *Group) noteHosts(v *fault.View) {
	hosts := slices.Clip(g.firstHosts())
	for _, rank := range g.worldRanks[len(hosts):] {
		if rank >= v.Size {
			break
		}
		host := uint64(0)
		if i, ok := slices.BinarySearchFunc(v.Members, rank, func(m fault.Member, rank int) int { return m.Slot - rank }); ok {
			host = v.Members[i].Host
		}
		hosts = append(hosts, host)
	}
	g.hosts.Store(&hosts)
}
