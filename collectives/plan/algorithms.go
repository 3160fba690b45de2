package plan

import (
	"fmt"
	"slices"
	"strings"

	"github.com/serry-project/serry/internal/base/ops"
)

// ID identifies an algorithm. The numbers are part of the wire format, and must not change.
type ID uint8

// The algorithms, which Algorithms describes.
const (
	Auto ID = iota // lets the planner choose
	OneShot
	TwoShot
	Slices
	TwoLevel
	Pairwise
	Doubling
	Bruck
	Binomial
	Halving
	Rabenseifner
	Ring
)

// Algorithm describes one algorithm.
type Algorithm struct {
	ID       ID       `json:"id"`
	What     string   `json:"what"`
	Cost     string   `json:"cost"`     // the cost formula for the first operation in Ops, with the symbols that Legend explains
	Reorders bool     `json:"reorders"` // it does not keep the fixed order of summation
	Ops      []ops.Op `json:"-"`

	work  func(terms) work
	build func(*builder) // writes the algorithm's Schedule; nil if package collectives implements it without one
}

// Legend explains Algorithm.Cost.
const Legend = "p ranks, l on each of h hosts, n bytes; L latency, m message, s hop inside a host; cost per byte: b to send, r to reduce, c to copy; k is 3 in frames, 1 for a large sum, else 0"

var names = [...]string{"auto", "one-shot", "two-shot", "slices", "two-level", "pairwise", "doubling", "bruck", "binomial", "halving",
	"rabenseifner", "ring"}

var sliced = []ops.Op{ops.AllReduce, ops.ReduceScatter, ops.AllGather, ops.Broadcast, ops.Reduce}

// Most are from Thakur, Rabenseifner and Gropp, "Optimization of Collective Communication Operations in MPICH" (2005).
var table = [...]Algorithm{
	{ID: OneShot, What: "one hop: each rank sends directly to every other, through shared memory or TCP",
		Cost: "s + L + (p-l)(m + n b + k n c) + n c + p n r", work: oneShotWork,
		Ops: append([]ops.Op{ops.AllReduce, ops.Barrier, ops.AllToAll, ops.Gather, ops.Scatter}, sliced[1:]...)},
	{ID: TwoShot, What: "in shared memory: each rank reduces one share of every chunk, and copies the other shares",
		Cost: "2 s + 2 (p-1)/p n c + n r", work: twoShotWork, Ops: sliced[:1]},
	{ID: Slices, What: "direct reduce-scatter, then direct all-gather",
		Cost: "2 L + 2 (p-1)(m + n/p b) + n r", work: slicesWork, build: (*builder).slices, Ops: sliced},
	{ID: TwoLevel, What: "slices with shared memory inside each host: a slice crosses a host's wire once each way",
		Cost: "2 s + 2 L + 2 (h-1)(m + n/p b) + 2 n c + n r", work: twoLevelWork, build: (*builder).twoLevel, Ops: sliced},
	{ID: Pairwise, What: "every part straight to its rank, the i-th to rank + i",
		Cost: "L + (p-1)(m + n/p b)", work: pairwiseWork, build: (*builder).pairwise, Ops: []ops.Op{ops.AllToAll, ops.Gather, ops.Scatter}},
	{ID: Doubling, What: "recursive doubling: neighbours in the tree over ranks exchange their sums",
		Cost: "log p (L + m + n b + 2 n r)", work: doublingWork, build: (*builder).doubling, Ops: sliced[:1]},
	{ID: Bruck, What: "in round k, send everything received so far to the rank 2^k away; for all_to_all, only small parts",
		Cost: "log p (L + m) + (p-1)/p n (b + 2 c)", work: bruckWork, build: (*builder).bruck,
		Ops: []ops.Op{ops.AllGather, ops.Barrier, ops.AllToAll, ops.AllReduce, ops.Broadcast}},
	{ID: Binomial, What: "reduce up a binomial tree to one rank, and broadcast down from it",
		Cost: "log p (L + m + n b)", work: binomialWork, build: (*builder).binomial, Ops: []ops.Op{ops.Broadcast, ops.Reduce, ops.AllReduce}},
	{ID: Halving, What: "recursive halving up the tree over ranks, doubling down; balanced for a power of two",
		Cost: "2 log p (L + m) + 2 (p-1)/p n (b + 2 c + r)", work: halvingWork, build: (*builder).halving, Ops: sliced[:2]},
	{ID: Rabenseifner, What: "halving among a power of two of ranks, onto which the others are folded first", Reorders: true,
		Cost: "halving + 2 (L + m + n b)", work: rabenseifnerWork, build: (*builder).rabenseifner, Ops: sliced[:1]},
	{ID: Ring, What: "slices travel around a ring, and each rank adds its own", Reorders: true,
		Cost: "2 (p-1)(L + m + n/p (b + r)) + n c", work: ringWork, build: (*builder).ring, Ops: sliced[:2]},
}

// Algorithms lists all algorithms in the order of their IDs. It must not be modified.
func Algorithms() []Algorithm { return table[:] }

// Known reports whether the ID is Auto or is listed in Algorithms.
func (id ID) Known() bool { return int(id) < len(names) }

// Scheduled reports whether the algorithm has a Schedule in host memory. On GPUs, OneShot has one too.
func (id ID) Scheduled() bool { return id > TwoShot }

// Reorders reports whether the algorithm changes the order of summation, and may therefore be used only with Options.AnyOrder.
func (id ID) Reorders() bool { return id != Auto && table[id-1].Reorders }

func (id ID) String() string {
	if !id.Known() {
		return fmt.Sprint("plan ", uint8(id))
	}
	return names[id]
}

// MarshalText returns the algorithm's name.
func (id ID) MarshalText() ([]byte, error) { return []byte(id.String()), nil }

// UnmarshalText parses an algorithm's name.
func (id *ID) UnmarshalText(name []byte) error {
	i := slices.Index(names[:], string(name))
	if i < 0 {
		return fmt.Errorf("there is no plan %q: want one of %s", name, strings.Join(names[:], ", "))
	}
	*id = ID(i)
	return nil
}

// terms holds the variables of the cost formulas.
type terms struct {
	*Planner
	op       ops.Op
	p, n     int64
	wide     int64 // the size of the message when its elements are partial sums, which are wider
	waves    int64
	whole    bool  // the completion hop is skipped, so in OneShot each rank sends all of its input
	up, down int64 // up is 1 if the operation reduces, and down is 1 if it distributes a result; otherwise they are 0
}

func (p *Planner) terms(id ID, r Request) terms {
	t := terms{Planner: p, op: r.Op, p: int64(len(p.ranks)), n: int64(p.sizeOf(r)), waves: 1}
	t.whole = !p.opts.GPU && p.skipsHop(id, r)
	t.wide = t.n * int64(r.Widen)
	if id.Scheduled() || p.opts.GPU {
		l := p.layout(id, r.Op, 0)
		piece := l.ReadPiece(r.Widen)
		if r.Retained && sameResultOnAll(r.Op) || p.Pushes() {
			piece = l.Piece(r.Widen)
		}
		t.waves = max(1, ceil(t.n/int64(l.Blocks), int64(piece)))
	}
	if reduces(r.Op) {
		t.up = 1
	}
	if r.Op != ops.ReduceScatter {
		t.down = 1
	}
	return t
}

func ceil(a, b int64) int64 { return (a + b - 1) / b }

// others returns the share of a size that belongs to all ranks but one.
func (t terms) others(n int64) int64 { return n - n/t.p }

// blind completes the estimate of an algorithm that ignores which ranks share a host, and so sends everything over the network. The
// estimate is for one wave.
func (t terms) blind(w work) work {
	w.rounds, w.messages, w.hostBytes = w.rounds*ceil(t.waves, usualLanes), w.messages*t.waves, w.bytes*t.most
	return w
}

// frameCopies is how often a byte in a small frame is copied: into the staging buffer, into the link's replay buffer, and into the inbox.
const frameCopies = 3

func oneShotWork(t terms) work {
	part, far := t.n, t.p-t.fewest
	if parted(t.op) {
		part /= t.p
	}
	w := work{rounds: min(far, 1), reduced: t.up * t.p * part}
	if t.whole {
		part = t.wholeInput(t.op, t.n)
	}
	w.messages, w.bytes = far*max(1, ceil(part, readBytes)), far*part
	w.hostBytes, w.copied = w.bytes*t.most, frameCopies*w.bytes+t.n
	if part > InlineBytes {
		w.copied = t.up*w.bytes + t.n // only data that is reduced passes through scratch memory
		if t.Pushes() {
			w.messages = far * ceil(part, InlineBytes)
		}
	}
	if t.op == ops.Broadcast || t.op == ops.Scatter || !t.whole && (t.op == ops.Reduce || t.op == ops.Gather) {
		w.hostBytes = w.bytes
	}
	if t.most > 1 {
		w.hops = 1
	}
	return w
}

func twoShotWork(t terms) work { return work{hops: 2, copied: 2 * t.others(t.n), reduced: t.n} }

// phases returns how many phases an algorithm has that splits the message into slices: one to reduce, and one to distribute. A
// broadcast among more than two ranks has two, because it scatters the slices first.
func (t terms) phases() int64 {
	if t.op == ops.Broadcast && t.p > 2 {
		return 2
	}
	return t.up + t.down
}

func slicesWork(t terms) work {
	k := t.phases()
	w := t.blind(work{rounds: k, messages: k * (t.p - 1), bytes: k * t.others(t.n), reduced: t.up * t.n})
	if t.op == ops.Broadcast { // the root scatters one wave while the other ranks pass on the previous one
		w.messages, w.bytes = (t.waves+k-1)*(t.p-1), t.n+(k-1)*t.n/t.waves
	}
	return w
}

func twoLevelWork(t terms) work {
	k, up, down := t.phases(), t.up*t.partials, t.phases()-t.up
	hostBytes := (up*t.wide + down*t.n) / t.p * (t.p - t.fewest)
	return work{hops: k * t.waves, rounds: k * ceil(t.waves, sharedLanes), messages: (up + down) * t.waves * (ceil(t.p, t.fewest) - 1),
		bytes: hostBytes / t.fewest, hostBytes: hostBytes, reduced: t.up * t.n, copied: k * t.n}
}

func pairwiseWork(t terms) work {
	w := t.blind(work{rounds: 1, messages: t.p - 1, bytes: t.others(t.n)})
	if t.op != ops.AllToAll {
		w.hostBytes = w.bytes
	}
	return w
}

func doublingWork(t terms) work {
	n := t.fan * t.wide
	return t.blind(work{rounds: t.levels, messages: t.fan, bytes: n, copied: n, reduced: 2 * t.levels * t.wide})
}

func bruckWork(t terms) work {
	w := work{rounds: log2(t.p), messages: log2(t.p), bytes: t.others(t.n)}
	switch t.op {
	case ops.AllReduce:
		w.bytes, w.reduced = (t.p-1)*t.n, t.p*t.n
	case ops.Broadcast:
		w.rounds, w.messages, w.bytes = 2*w.rounds, 2*w.messages, 2*w.bytes
	case ops.AllToAll: // no rank knows all sizes, so assume that a quarter of the parts are too large for a cell
		w.messages, w.bytes = w.messages+ceil(t.p, 4), w.bytes*(2+3*w.rounds)/8
	}
	w.copied = 2 * w.bytes
	return t.blind(w)
}

func binomialWork(t terms) work {
	if t.op == ops.Reduce {
		t.down = 0
	}
	k, n := (t.up+t.down)*t.levels, t.levels*(t.up*t.wide+t.down*t.n)
	return t.blind(work{rounds: k, messages: k, bytes: n, copied: t.up * t.wide, reduced: 2 * t.up * t.levels * t.wide})
}

func halvingWork(t terms) work {
	n := t.others(t.wide + t.down*t.n)
	return t.blind(work{rounds: t.phases() * t.levels, messages: t.phases() * t.fan, bytes: n, copied: 2 * n, reduced: 2 * t.others(t.wide)})
}

func rabenseifnerWork(t terms) work {
	n := t.others(t.wide + t.n)
	if t.p&(t.p-1) != 0 {
		n += 2 * t.n
	}
	return t.blind(work{rounds: 2 * log2(t.p), messages: 2 * log2(t.p), bytes: n, copied: 2 * n, reduced: 2 * t.wide})
}

func ringWork(t terms) work {
	k := t.phases() * (t.p - 1)
	w := t.blind(work{rounds: k, messages: k, bytes: t.others(t.wide + t.down*t.n), copied: t.wide, reduced: 2 * t.others(t.wide)})
	w.hostBytes = w.bytes // the data enters and leaves each host only once
	return w
}
