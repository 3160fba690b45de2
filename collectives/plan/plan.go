// Package plan chooses the algorithm for a collective operation from its kind and size, the members' hosts, and measured costs. For
// algorithms with several hops it also computes each rank's [Schedule]. Programs normally use packages pg and ep instead.
//
// The package is pure. All members of a group give it the same input, from their agreed view, so they choose alike without a message.
//
// # Terms
//
//   - A member is an active rank. Most code here numbers the members from 0 to n-1, skipping inactive ranks.
//   - The message is the data of the whole operation. A schedule divides it into blocks, and each block into pieces.
//   - A wave is one run of a schedule's steps, on one piece of each block. A lane holds one wave in progress.
//   - A value is a piece of a block that a rank holds during a wave: an input, a partial sum or a result.
//   - A block's owner is the member that computes its final sum, or that distributes it.
//   - A hop is one step of communication that must finish before the next can start.
//   - The fixed order of summation is a binary tree whose leaves are the ranks. It gives the same bits with every algorithm that keeps it.
//   - The completion hop is the final round in which the ranks tell each other that they have all data (see package collectives).
//
// # Pushed data
//
// What a late receiver buffers is bounded:
//
//   - For one-shot, and for the rows of a dispatch or combine, it buffers up to 4 MiB from each rank. With more
//     than 16 ranks on other hosts, it buffers up to 64 MiB from all together, but at least 256 KiB from each. The
//     sender holds back the rest until the receiver has a place for it, which takes two more trips.
//   - For the other algorithms it buffers up to 11 frames from each sender, and up to 23 in groups of 3 to 12
//     ranks.
//
// An algorithm other than one-shot pushes if any rank lacks RDMA and no rank has several addresses. one-shot and
// expert parallelism decide for each pair of ranks.
package plan

import (
	"cmp"
	"fmt"
	"math/bits"
	"slices"
	"time"

	"github.com/serry-project/serry/internal/base/ops"
)

// Member is an active rank.
type Member struct {
	Rank  int
	Host  uint64 // equal for members that expect to share memory; a wrong expectation only costs time
	Cores int    // the number of cores that it may use
	Costs Costs
	RDMA  RDMACosts

	Addresses int // the number of TCP addresses at which it listens; 0 counts as 1
}

// Options are the planning settings of a group.
type Options struct {
	Force     ID   // if set, this algorithm is used for every operation that it supports
	AnyOrder  bool // allows algorithms that do not keep the fixed order of summation
	SlotBytes int  // capacity of a staging buffer; if smaller than a frame, it also limits a Schedule's messages
	GPU       bool // the buffers are GPU memory, so ranks share no memory and every receiver reads its data
}

// Request describes an operation by the properties that are equal on all ranks.
type Request struct {
	Op       ops.Op
	Bytes    int  // the size of the message, or of all parts together; unused for AllToAll, where only sender and receiver know a part's size
	Widen    int  // size of a partial sum, as a multiple of the element size: 1, 2, 4 or 8
	Retained bool // the data is small enough for the ranks to keep it for each other, which may save the completion hop
}

// Planner plans operations for one set of members. It caches its results, and is not safe for concurrent use.
type Planner struct {
	opts   Options
	ranks  []int   // the rank of each member, ascending; all other fields identify a member by its index in this list
	hosts  [][]int // the members of each host
	prices prices

	fewest, most int64 // the lowest and the highest number of members on any host
	partials     int64 // the most partial sums that any host sends for its members (see summands)
	levels, fan  int64 // the shape of the summation tree: the levels at which two subtrees join, and the busiest rank's messages over all levels
	disseminates bool
	multiAddress bool          // some member listens at several addresses
	directHop    time.Duration // the estimated time of a completion hop in which each member notifies all others

	chosen    [ops.NumOps][2][4][sizeClasses + 1]ID
	schedules map[scheduleKey]*Schedule
}

// New returns a Planner for the members, which must be sorted by rank. There must be at least one.
func New(members []Member, o Options) *Planner {
	p := &Planner{opts: o, fewest: int64(len(members))}
	hosts := map[uint64]int{}
	for i, m := range members {
		h, ok := hosts[m.Host]
		if !ok {
			h, hosts[m.Host], p.hosts = len(p.hosts), len(p.hosts), append(p.hosts, nil)
		}
		p.ranks, p.hosts[h] = append(p.ranks, m.Rank), append(p.hosts[h], i)
		p.multiAddress = p.multiAddress || m.Addresses > 1
	}
	for _, mates := range p.hosts {
		p.fewest, p.most = min(p.fewest, int64(len(mates))), max(p.most, int64(len(mates)))
		p.partials = max(p.partials, int64(len(p.summands(mates))))
		for _, i := range mates {
			p.prices.include(&members[i], len(mates))
		}
	}
	p.prices.latency = latencyOf(members)
	p.levels, p.fan = tree(p.ranks).shape()
	direct, disseminated := p.completions()
	p.disseminates = disseminated < direct || o.GPU
	p.directHop = direct
	return p
}

// Sizes are grouped into classes whose upper bounds are powers of two, and each class has one plan. All sizes above the last class use its
// plan.
const sizeClasses = 30

func classOf(bytes int) int { return min(bits.Len(uint(max(bytes, 1)-1)), sizeClasses) }

// Choose returns the algorithm for an operation. first reports that this is the first request of its kind and size class. Only such a
// request allocates.
func (p *Planner) Choose(r Request) (_ ID, first bool) {
	retained := 0
	if r.Retained {
		retained = 1
	}
	id := &p.chosen[r.Op][retained][bits.Len(uint(r.Widen/2))][classOf(r.Bytes)]
	first = *id == Auto
	if first {
		*id = p.candidates(r)[0].ID
	}
	return *id, first
}

// Candidate is an algorithm with its estimated time for an operation, or the reason why it cannot be used.
type Candidate struct {
	ID   ID            `json:"plan"`
	Time time.Duration `json:"ns,omitempty"`
	Not  string        `json:"not,omitempty"`
}

// candidates returns the algorithms that support the operation: first the chosen one, then the others by time, then the unusable ones.
func (p *Planner) candidates(r Request) []Candidate {
	var can, cannot []Candidate
	for _, a := range Algorithms() {
		if !slices.Contains(a.Ops, r.Op) {
			continue
		}
		if not := p.refuses(&a, r); not != "" {
			cannot = append(cannot, Candidate{ID: a.ID, Not: not})
		} else {
			can = append(can, Candidate{ID: a.ID, Time: p.time(&a, r)})
		}
	}
	place := func(c Candidate) time.Duration {
		if c.ID == p.opts.Force {
			return -1
		}
		return c.Time
	}
	slices.SortStableFunc(can, func(a, b Candidate) int { return cmp.Compare(place(a), place(b)) })
	return append(can, cannot...)
}

func (p *Planner) refuses(a *Algorithm, r Request) string {
	switch {
	case a.Reorders && !p.opts.AnyOrder:
		return "it changes the order of summation, which needs AnyOrder"
	case p.opts.GPU:
		return p.refusesOnGPU(a.ID, r.Op)
	case a.ID == TwoShot && len(p.hosts) > 1:
		return "not all ranks share memory"
	case a.ID.Scheduled() && len(p.hosts) == 1:
		return "all ranks share memory"
	case a.ID == TwoLevel && p.most == 1:
		return "no two ranks share memory"
	case a.ID == TwoLevel && p.place() == 0:
		return "the group's slots are too small for so many ranks"
	case a.ID.Scheduled() && r.Op == ops.AllToAll && p.most > 1 && a.ID != p.opts.Force:
		return "parts for ranks of the same host would go through sockets"
	}
	return ""
}

func (p *Planner) time(a *Algorithm, r Request) time.Duration {
	if p.opts.GPU {
		return p.timeOnGPU(a, r)
	}
	t := p.prices.of(a.work(p.terms(a.ID, r)))
	if len(p.hosts) == 1 || p.skipsHop(a.ID, r) {
		return t
	}
	direct, disseminated := p.completions()
	if a.ID.Scheduled() {
		return t + min(direct, disseminated)
	}
	return t + direct
}

// skipsHop reports whether an algorithm needs no completion hop for an operation. For an AllToAll, it assumes small parts.
func (p *Planner) skipsHop(id ID, r Request) bool {
	if sameResultOnAll(r.Op) {
		return r.Retained && id != TwoLevel
	}
	return r.Retained && id == OneShot && p.SendsWhole(r.Op, p.sizeOf(r))
}

// sizeOf returns the size of the message with which an operation is planned.
func (p *Planner) sizeOf(r Request) int {
	if r.Op == ops.AllToAll {
		return len(p.ranks) * CellBytes
	}
	return 1 << classOf(r.Bytes)
}

// SendsWhole reports whether the ranks of a OneShot operation should send all of their input to all others, instead of a part to each. Any
// survivor can then supply a lost rank's data, which saves the completion hop. That pays while the surplus bytes cost less than the hop.
// bytes is the size of the message, or for an AllToAll of this rank's input.
func (p *Planner) SendsWhole(op ops.Op, bytes int) bool {
	size, n := int64(len(p.ranks)), int64(bytes)
	surplus := (size - p.fewest) * (p.wholeInput(op, n) - n/size)
	if op == ops.Reduce || op == ops.Gather { // otherwise only the root would get the input
		surplus = (size - p.fewest) * p.wholeInput(op, n)
	}
	return op == ops.Broadcast || p.prices.of(work{bytes: surplus, hostBytes: surplus * p.most, copied: frameCopies * surplus}) <= p.directHop
}

// wholeInput returns the bytes that a rank sends to each other rank if it sends its whole input, for a message of n bytes.
func (p *Planner) wholeInput(op ops.Op, n int64) int64 {
	switch size := int64(len(p.ranks)); {
	case op == ops.AllGather || op == ops.Gather:
		return n / size
	case parted(op):
		return n - n/size
	}
	return n
}

// completions estimates the time of the completion hop in its two forms: each member or host notifies all others, or the
// members run a dissemination barrier.
func (p *Planner) completions() (direct, disseminated time.Duration) {
	n := int64(len(p.ranks))
	messages := n - p.fewest
	if ops.ByHost(len(p.ranks), len(p.hosts)) {
		messages = int64(len(p.hosts)) // one for each other host, and the gateway's wake-up
	}
	return p.prices.of(work{rounds: 1, messages: messages}), p.prices.of(work{rounds: log2(n), messages: log2(n)})
}

// Disseminates reports whether the completion hop after a Schedule is a dissemination barrier. Otherwise each member or host
// notifies all others.
func (p *Planner) Disseminates() bool { return p.disseminates }

// Pushes reports whether all messages of a Schedule travel in frames. Otherwise the receivers read the large ones, either by RDMA, or over
// TCP connections to all addresses of a member that has several.
func (p *Planner) Pushes() bool { return p.prices.onlyTCP && !p.multiAddress && !p.opts.GPU }

// Choice is an algorithm with the reason for it.
type Choice struct {
	ID         ID          `json:"plan"`
	Why        string      `json:"why"`
	Candidates []Candidate `json:"candidates"` // the chosen algorithm comes first
}

// Explain returns the same choice as Choose, with the reason and the other candidates.
func (p *Planner) Explain(r Request) Choice {
	cs := p.candidates(r)
	c := Choice{ID: cs[0].ID, Candidates: cs}
	switch {
	case c.ID == p.opts.Force:
		c.Why = "forced"
	case len(cs) == 1 || cs[1].Not != "":
		c.Why = "the only applicable algorithm"
	case cs[1].Time-cs[0].Time < cs[0].Time/100:
		c.Why = fmt.Sprintf("the cheapest, tied with %v", cs[1].ID)
	default:
		c.Why = fmt.Sprintf("the cheapest; %v would take %.2f times as long", cs[1].ID, float64(cs[1].Time)/float64(max(cs[0].Time, 1)))
	}
	if f := p.opts.Force; f != Auto && f != c.ID {
		not := "it does not support " + r.Op.String()
		if i := slices.IndexFunc(cs, func(x Candidate) bool { return x.ID == f }); i >= 0 {
			not = cs[i].Not
		}
		c.Why += fmt.Sprintf(" (%v is forced, but %s)", f, not)
	}
	if r.Op == ops.AllToAll {
		c.Why += "; the same for all sizes, because no rank knows every part's size"
	}
	if p.Reorders(c.ID, r.Op) {
		c.Why += "; not in the fixed order of summation"
	}
	return c
}

// Reorders reports whether the bits of the result may differ from those of the fixed tree. They are still equal on all ranks.
func (p *Planner) Reorders(id ID, op ops.Op) bool {
	if id == TwoLevel && p.opts.AnyOrder && reduces(op) {
		return slices.ContainsFunc(p.hosts, func(mates []int) bool { return !tree(p.ranks).isSubtree(mates) })
	}
	return id.Reorders()
}

func sameResultOnAll(op ops.Op) bool {
	return op == ops.Barrier || op == ops.AllReduce || op == ops.AllGather
}

func reduces(op ops.Op) bool {
	return op == ops.AllReduce || op == ops.ReduceScatter || op == ops.Reduce
}

// log2 returns the binary logarithm, rounded up.
func log2(n int64) int64 { return int64(bits.Len64(uint64(n - 1))) }
