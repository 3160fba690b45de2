// Package tally counts the source ranks whose rows go to each replica of an expert. It follows
// route.Placement.Owner, but counts the sources by residue and by host, without visiting each. It is pure.
package tally

import "github.com/serry-project/serry/internal/base/slots"

// Rule has the fields of a placement that choose among replicas.
type Rule struct {
	Spread, PrimaryOnly bool
	PreferHosts         bool // the placement has Hosts
}

// Sources are the active ranks of a group. It is not safe for concurrent use.
type Sources struct {
	active   slots.Set
	ranks    []int
	hosts    []uint64
	residues map[class][]int
}

// class names the sources of one host, or all sources for the host 0, divided by a modulus.
type class struct {
	host    uint64
	modulus int
}

// New takes the active ranks among the first n. hosts is nil, or has an id for each rank; 0 is unknown.
func New(active slots.Set, n int, hosts []uint64) *Sources {
	s := &Sources{active: active, hosts: hosts, residues: map[class][]int{}}
	for rank := active.Next(0); rank >= 0 && rank < n; rank = active.Next(rank + 1) {
		s.ranks = append(s.ranks, rank)
	}
	if hosts == nil {
		s.hosts = make([]uint64, n)
	}
	return s
}

// Len returns the number of sources.
func (s *Sources) Len() int { return len(s.ranks) }

// choosing returns how many sources of a class choose the i-th of its modulus candidates for expert e.
func (s *Sources) choosing(c class, e, i int) int {
	counts, ok := s.residues[c]
	if !ok {
		counts = make([]int, c.modulus)
		for _, rank := range s.ranks {
			if c.host == 0 || s.hosts[rank] == c.host {
				counts[rank%c.modulus]++
			}
		}
		s.residues[c] = counts
	}
	return counts[(i+c.modulus-e%c.modulus)%c.modulus]
}

// Count returns how many sources send their rows for expert e to each of its holders, and how many of all those
// rows stay on their host. shares is the expert's list in route.Placement.Shares, or nil; with it, local is 0.
func (s *Sources) Count(e int, holders []int, rule Rule, shares []int) (counts []int, local int) {
	counts = make([]int, len(holders))
	var live []int // indices into holders
	for i, rank := range holders {
		if s.active.Has(rank) {
			live = append(live, i)
		}
	}
	if len(live) == 0 || s.countShares(counts, e, live, shares) {
		return counts, 0
	}
	if rule.PrimaryOnly {
		live = live[:1]
	}
	onHost := map[uint64][]int{}
	for turn, i := range live {
		counts[i] = s.choosing(class{0, len(live)}, e, turn)
		if host := s.hosts[holders[i]]; host != 0 {
			onHost[host] = append(onHost[host], i)
		}
	}
	for host, near := range onHost {
		for turn, i := range live {
			n := s.choosing(class{host, len(live)}, e, turn)
			if rule.PreferHosts {
				counts[i] -= n
			} else if s.hosts[holders[i]] == host {
				local += n
			}
		}
		for turn := 0; rule.PreferHosts && turn < len(near); turn++ {
			n := s.choosing(class{host, len(near)}, e, turn)
			counts[near[turn]] += n
			local += n
		}
	}
	for turn := 0; !rule.Spread && turn < len(live); turn++ { // a holder keeps its own rows
		i, candidates := live[turn], live
		rank := holders[i]
		host := s.hosts[rank]
		if rule.PreferHosts && host != 0 {
			candidates = onHost[host]
		}
		usual := candidates[(rank+e)%len(candidates)]
		counts[usual]--
		counts[i]++
		if host != 0 && s.hosts[holders[usual]] != host {
			local++
		}
	}
	return counts, local
}

// countShares reports whether a live holder has a share. The sources then take consecutive turns, starting at e.
func (s *Sources) countShares(counts []int, e int, live, shares []int) bool {
	total := 0
	for n := 0; n < len(live) && len(shares) > 0; n++ {
		total += shares[live[n]]
	}
	if total == 0 {
		return false
	}
	start := 0
	for _, i := range live {
		before := func(turn int) int { return turn/total*shares[i] + min(max(turn%total-start, 0), shares[i]) }
		counts[i] = before(e+len(s.ranks)) - before(e)
		start += shares[i]
	}
	return true
}
