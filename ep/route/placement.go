// Package route decides which rank computes which row of a mixture-of-experts layer. It is pure. Its inputs are the placement of the
// experts, the active ranks and the tokens' expert ids, and its output is the list of rows for each rank. Apart from the source rank and
// its tokens, it uses only facts that all ranks agree on.
package route

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/base/slots"
)

// Ranks is a set of group ranks (not world ranks). Its methods include Has, Add, Del, Len, Empty, And, Or and Minus. Slots lists the
// ranks, and a set prints as "[0 2 3]".
type Ranks = slots.Set

// Limits of a placement. An expert id travels in 16 bits.
const (
	MaxExperts = 1 << 16
	MaxRanks   = slots.Max
)

// All returns the set of the ranks 0..n-1.
func All(n int) (s Ranks) {
	for i := range n {
		s.Add(i)
	}
	return s
}

// Placement says which ranks hold a replica of which expert. It must not be modified once it is in use.
type Placement struct {
	Experts  int     // number of logical experts
	Ranks    int     // number of ranks of the group, active or not
	Replicas [][]int // [Experts], each an ordered list of distinct ranks; the first is the primary
	// Spread turns off the preference for a replica on the token's own rank. More rows then travel between ranks, but each holder of an
	// expert computes an equal share of its rows, even if some source ranks have more tokens than others.
	Spread bool
	// Partial allows experts that are on no rank. They are missing, as if all their ranks were lost.
	Partial bool
	// Version numbers the placements of a layer, for a program that changes them. Ranks with different versions fail a step.
	Version uint64
	// PrimaryOnly sends all rows of an expert to its first active holder, so that only one rank reads its weights in a step. That is
	// faster with few rows for each expert, but its replicas share no load. It overrides Spread.
	PrimaryOnly bool
	// Hosts, if not nil, has an id for the host of each rank; 0 is unknown. A token then goes to a replica on its own host if there is
	// one, so its rows do not cross the network. PrimaryOnly overrides it. See PreferHosts.
	Hosts []uint64
	// Shares, if not nil, has a list for each expert. One that is not empty has a number from 0 to MaxRanks for
	// each replica, and divides the source ranks among the active replicas in those proportions. It overrides
	// the fields above, unless no active replica has a share. Package elastic sets it to avoid slow ranks.
	Shares [][]int
	// Drained has the ranks that were told to leave, because they held no expert any more. Their leaving fails
	// no step, even with the policy Fail. Package elastic sets it.
	Drained Ranks
}

// Contiguous places every expert on the given number of different ranks. The primary of expert e is rank e*ranks/experts, so a rank's
// primaries are a contiguous block. Each further replica goes to the rank with the fewest experts, and among those, to the one with the
// fewest experts of the same primary. The load of a dead rank is therefore spread evenly over the others. No rank holds more than
// replicas/ranks of all experts, rounded up.
func Contiguous(experts, ranks, replicas int) (*Placement, error) {
	if experts < 1 || experts > MaxExperts || ranks < 1 || ranks > MaxRanks {
		return nil, fmt.Errorf("route: %d experts on %d ranks: want 1 to %d on 1 to %d", experts, ranks, MaxExperts, MaxRanks)
	}
	if replicas < 1 || replicas > ranks {
		return nil, fmt.Errorf("route: %d replicas on %d ranks: each needs a rank of its own", replicas, ranks)
	}
	p := &Placement{Experts: experts, Ranks: ranks, Replicas: make([][]int, experts)}
	load := make([]int, ranks)         // by rank: the number of experts that it holds
	shared := make([]int, ranks*ranks) // at primary*ranks+other: how many experts of the rank primary have a replica on the rank other
	ordinal := make([][]int, 0, ranks) // entry i lists the i-th expert of each primary's block
	inBlock, last := 0, -1
	for e := range experts {
		r := e * ranks / experts
		if r != last {
			inBlock, last = 0, r
		}
		if inBlock == len(ordinal) {
			ordinal = append(ordinal, nil)
		}
		ordinal[inBlock] = append(ordinal[inBlock], e)
		inBlock++
		p.Replicas[e] = append(make([]int, 0, replicas), r)
		load[r]++
	}
	limit := (replicas*experts + ranks - 1) / ranks
	for range replicas - 1 {
		for _, es := range ordinal {
			for _, e := range es {
				p.place(e, load, shared, limit)
			}
		}
	}
	return p, nil
}

// place puts one more copy of e on a rank that holds none.
func (p *Placement) place(e int, load, shared []int, limit int) {
	have := p.Replicas[e]
	home, best := have[0], -1
	for o := 1; o < p.Ranks; o++ {
		r := (home + o) % p.Ranks
		if slices.Contains(have, r) {
			continue
		}
		if best < 0 || load[r] < load[best] || load[r] == load[best] && shared[home*p.Ranks+r] < shared[home*p.Ranks+best] {
			best = r
		}
	}
	if load[best] >= limit {
		// Every rank without e is full, so some rank that holds e has room. Move a replica of another expert there, to make room for e.
		for _, to := range have {
			if load[to] < limit && p.move(best, to, load, shared) {
				break
			}
		}
	}
	p.Replicas[e] = append(have, best)
	load[best]++
	shared[home*p.Ranks+best]++
}

// move moves one replica that is not a primary to a rank that does not hold that expert. It reports whether it found one.
func (p *Placement) move(from, to int, load, shared []int) bool {
	for _, l := range p.Replicas {
		if i := slices.Index(l, from); i > 0 && !slices.Contains(l, to) {
			l[i] = to
			load[from]--
			load[to]++
			shared[l[0]*p.Ranks+from]--
			shared[l[0]*p.Ranks+to]++
			return true
		}
	}
	return false
}

// AcrossHosts is like Contiguous, but puts the replicas of an expert on different hosts, as far as there are enough. hosts has an id for
// each rank; a rank with the id 0 counts as a host of its own. If all ranks share a host, or none do, the result is that of Contiguous.
//
// Surviving the loss of a host comes first: if one host has more than 1/replicas of the ranks, the ranks of the other hosts hold more
// experts than the average.
func AcrossHosts(experts int, hosts []uint64, replicas int) (*Placement, error) {
	p, err := Contiguous(experts, len(hosts), replicas)
	if err != nil {
		return nil, err
	}
	together := func(a, b int) bool { return a == b || hosts[a] != 0 && hosts[a] == hosts[b] }
	if distinct := countHosts(len(hosts), together); distinct == 1 || distinct == len(hosts) {
		return p, nil
	}
	load, shared := make([]int, p.Ranks), make([]int, p.Ranks*p.Ranks) // these have the same meaning as in Contiguous
	for e, l := range p.Replicas {
		p.Replicas[e] = l[:1]
		load[l[0]]++
	}
	// Process the experts of the hosts in turn. Otherwise, the only room left at the end could be on the host that already holds the
	// remaining experts.
	order := make([]int, experts)
	turn := make([]float64, experts)
	for e := range order {
		order[e] = e
		r := p.Replicas[e][0]
		turn[e] = (float64(e-(r*experts+p.Ranks-1)/p.Ranks) + 0.5) / float64(load[r])
	}
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(turn[a], turn[b]) })
	for range replicas - 1 {
		for _, e := range order {
			have := p.Replicas[e]
			home, best, least := have[0], -1, [3]int{}
			for o := 1; o < p.Ranks; o++ {
				r := (home + o) % p.Ranks
				cost := [3]int{0, load[r], shared[home*p.Ranks+r]}
				for _, h := range have {
					if together(h, r) {
						cost[0]++
					}
				}
				if !slices.Contains(have, r) && (best < 0 || slices.Compare(cost[:], least[:]) < 0) {
					best, least = r, cost
				}
			}
			p.Replicas[e] = append(have, best)
			load[best]++
			shared[home*p.Ranks+best]++
		}
	}
	return p, nil
}

func countHosts(ranks int, together func(a, b int) bool) (n int) {
	for r := range ranks {
		first := 0
		for !together(first, r) {
			first++
		}
		if first == r {
			n++
		}
	}
	return n
}

// FromPhysical makes a placement from a physical-to-logical map in the format of DeepSeek's EPLB. Slot i lies on rank i/(len(slots)/ranks),
// and holds the expert slots[i], or none if that is -1. Several copies of an expert on one rank count as one. The result is validated.
func FromPhysical(slots []int, experts, ranks int) (*Placement, error) {
	if ranks < 1 || len(slots) == 0 || len(slots)%ranks != 0 {
		return nil, fmt.Errorf("route: %d physical slots on %d ranks: want a multiple", len(slots), ranks)
	}
	if experts < 1 || experts > MaxExperts {
		return nil, fmt.Errorf("route: %d experts: want 1 to %d", experts, MaxExperts)
	}
	per := len(slots) / ranks
	p := &Placement{Experts: experts, Ranks: ranks, Replicas: make([][]int, experts)}
	for i, e := range slots {
		if e == -1 {
			continue
		}
		if e < 0 || e >= experts {
			return nil, fmt.Errorf("route: physical slot %d holds expert %d of %d", i, e, experts)
		}
		if r := i / per; !slices.Contains(p.Replicas[e], r) {
			p.Replicas[e] = append(p.Replicas[e], r)
		}
	}
	return p, p.Validate()
}

// Validate returns all problems of p as one joined error, or nil.
func (p *Placement) Validate() error {
	if p == nil {
		return errors.New("route: no placement")
	}
	var errs []error
	complain := func(format string, a ...any) { errs = append(errs, fmt.Errorf("route: "+format, a...)) }
	if p.Experts < 1 || p.Experts > MaxExperts {
		complain("%d experts: want 1 to %d", p.Experts, MaxExperts)
	}
	if p.Ranks < 1 || p.Ranks > MaxRanks {
		complain("%d ranks: want 1 to %d", p.Ranks, MaxRanks)
	}
	if len(p.Replicas) != p.Experts {
		complain("replicas of %d experts, want %d", len(p.Replicas), p.Experts)
	}
	if p.Hosts != nil && len(p.Hosts) != p.Ranks {
		complain("hosts of %d ranks, want %d", len(p.Hosts), p.Ranks)
	}
	if !p.validShares() {
		complain("Shares must have, for each expert, nothing or 0 to %d for each replica", MaxRanks)
	}
	for e, l := range p.Replicas {
		if len(l) == 0 && !p.Partial {
			complain("expert %d is on no rank", e)
		}
		for i, r := range l {
			if r < 0 || r >= p.Ranks {
				complain("expert %d is on rank %d of %d", e, r, p.Ranks)
			} else if slices.Contains(l[:i], r) {
				complain("expert %d is on rank %d twice", e, r)
			}
		}
	}
	return errors.Join(errs...)
}

// Lost lists the experts that have no copy on an active rank, in ascending order; nil if all are covered.
func (p *Placement) Lost(active Ranks) (lost []int) {
	for e, l := range p.Replicas {
		if !slices.ContainsFunc(l, func(r int) bool { return active.Has(r) }) {
			lost = append(lost, e)
		}
	}
	return lost
}

// Owner returns the rank that computes expert e for the tokens of rank src, or -1 if no active rank holds e. That is src itself if it is
// active and holds e, unless Spread is set. Otherwise src+e selects one of the active holders, in the order of Replicas; with Hosts, one
// of those on the host of src, if there are any. With PrimaryOnly it is always the first active holder.
// Shares comes before all of that.
//
// All tokens of src for e go to one rank, which makes batches larger, and a token is sent only once for all experts that share a rank.
// The loss of a rank changes only the owners of the experts that it held.
func (p *Placement) Owner(e int, active Ranks, src int) int {
	if p.Shares != nil {
		if r := p.sharedOwner(e, active, src); r >= 0 {
			return r
		}
	}
	l := p.Replicas[e]
	n, near := 0, 0
	for _, r := range l {
		if active.Has(r) {
			if p.PrimaryOnly || r == src && !p.Spread {
				return r
			}
			n++
			if p.shareHost(r, src) {
				near++
			}
		}
	}
	if n == 0 {
		return -1
	}
	i := (src + e) % cmp.Or(near, n)
	for _, r := range l {
		if active.Has(r) && (near == 0 || p.shareHost(r, src)) {
			if i == 0 {
				return r
			}
			i--
		}
	}
	return -1 // not reached
}

func (p *Placement) shareHost(a, b int) bool {
	return a < len(p.Hosts) && b < len(p.Hosts) && p.Hosts[a] != 0 && p.Hosts[a] == p.Hosts[b]
}

// Resident lists the experts that have a copy on a rank, in ascending order.
func (p *Placement) Resident(rank int) (es []int) {
	for e, l := range p.Replicas {
		if slices.Contains(l, rank) {
			es = append(es, e)
		}
	}
	return es
}

// Digest returns a 64-bit FNV-1a hash of p, which is the same on every machine. Ranks compare digests to check that they route alike.
func (p *Placement) Digest() uint64 {
	h := uint64(14695981039346656037)
	var b [4]byte
	put := func(v int) {
		binary.LittleEndian.PutUint32(b[:], uint32(v))
		for _, c := range b {
			h = (h ^ uint64(c)) * 1099511628211
		}
	}
	put(p.Experts)
	put(p.Ranks)
	if p.PrimaryOnly {
		put(-1)
	} else if p.Spread {
		put(1)
	}
	if p.Version != 0 {
		put(int(uint32(p.Version)))
		put(int(uint32(p.Version >> 32)))
	}
	for _, l := range p.Replicas {
		put(len(l))
		for _, r := range l {
			put(r)
		}
	}
	for _, host := range p.Hosts {
		put(int(uint32(host)))
		put(int(uint32(host >> 32)))
	}
	for _, shares := range p.Shares {
		put(len(shares))
		for _, share := range shares {
			put(share)
		}
	}
	for _, rank := range p.Drained.Slots() {
		put(rank)
	}
	return h
}
