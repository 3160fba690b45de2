// Package relay decides how the rows of a step cross between hosts. It is pure, and all ranks reach the same decisions from the same members.
//
// A source may send a token to a host once, instead of once to each rank there that needs it. The rank that receives it is the source's
// relay on that host, and the host's other ranks read the token from the relay's memory. On the way back, the relay can add up the host's
// results for the token, so that only one row returns.
//
//   - The sources take a host's ranks in turn, so all ranks and their network cards have the same duty.
//   - Each source decides for each step, from the measured costs. A relay adds a hop, so small steps go directly:
//     over TCP, those in which it would save less than 1 ms. The bits are the same either way.
//   - A dispatch or combine that a relay's death interrupts is repeated with other relays.
//   - A host has no relays in the first step after a rank has joined it.
package relay

import (
	"cmp"
	"slices"

	"github.com/serry-project/serry/internal/base/slots"
)

// Hosts groups the active ranks by host. Hosts are numbered in the order of their lowest ranks. It is immutable.
type Hosts struct {
	of      []int   // by rank: its host, or -1 if the rank was not active
	below   []int   // by rank: the number of active ranks with a lower number
	members [][]int // by host: its active ranks, ascending
}

// NewHosts groups the active ranks. ids identifies the host of each rank.
func NewHosts(ids []uint64, active slots.Set) *Hosts {
	h, numbers := &Hosts{of: make([]int, len(ids))}, map[uint64]int{}
	for rank, id := range ids {
		h.of[rank] = -1
		if !active.Has(rank) {
			continue
		}
		if _, known := numbers[id]; !known {
			numbers[id] = len(numbers)
		}
		h.of[rank] = numbers[id]
	}
	h.members = make([][]int, len(numbers))
	return h.Among(active)
}

// Among returns the same hosts with only the given ranks. The hosts keep their numbers, and so their order in a sum, even if some are empty.
func (h *Hosts) Among(survivors slots.Set) *Hosts {
	n := &Hosts{of: h.of, below: make([]int, len(h.of)), members: make([][]int, len(h.members))}
	count := 0
	for rank, host := range h.of {
		n.below[rank] = count
		if host >= 0 && survivors.Has(rank) {
			n.members[host] = append(n.members[host], rank)
			count++
		}
	}
	return n
}

// Count returns the number of hosts.
func (h *Hosts) Count() int { return len(h.members) }

// Of returns the host of a rank, or -1 if the rank was not active.
func (h *Hosts) Of(rank int) int {
	if rank >= len(h.of) {
		return -1
	}
	return h.of[rank]
}

// Members returns the ranks of a host in ascending order.
func (h *Hosts) Members(host int) []int { return h.members[host] }

// Relay returns the rank of a host that serves a source on another host, or -1 if the host has no rank left. The sources take a host's ranks
// in turn, so their duties differ by at most one source. If all hosts have equally many consecutive ranks, a source's relays have its own
// position in their hosts, and its rows stay on one rail of the network.
func (h *Hosts) Relay(source, host int) int {
	members := h.members[host]
	if len(members) == 0 {
		return -1
	}
	inHost, _ := slices.BinarySearch(members, source)
	return members[(h.below[source]-inHost)%len(members)]
}

// SortByHost sorts ranks into the order in which their results are added: host by host, and by rank within a host.
func (h *Hosts) SortByHost(ranks []int32) {
	slices.SortFunc(ranks, func(a, b int32) int { return cmp.Or(h.of[a]-h.of[b], int(a-b)) })
}
