package plan

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/internal/testing/long"

	"github.com/stretchr/testify/require"
)

var lan = Costs{Hop: 50, Switch: 2000, Copy: 0.04, Reduce: 0.03, Latency: 20000, Message: 5000, Byte: 0.3, Wire: 0.32}

func members(n, perHost int, c Costs) (ms []Member) {
	for r := range n {
		ms = append(ms, Member{Rank: r, Host: uint64(r / perHost), Cores: 8, Costs: c})
	}
	return ms
}

func allReduce(bytes int) Request {
	return Request{Op: ops.AllReduce, Bytes: bytes, Widen: 1, Retained: bytes <= 64<<10}
}

func TestChoices(t *testing.T) {
	for _, c := range []struct {
		ranks, perHost, bytes int
		want                  ID
	}{
		{4, 4, 8, OneShot}, {4, 4, 1 << 20, TwoShot}, {4, 1, 8, OneShot}, {4, 1, 16 << 20, Slices},
		{256, 1, 1024, Doubling}, {257, 1, 8, Bruck}, {256, 1, 1 << 20, Halving}, {6, 2, 16 << 20, TwoLevel}, {64, 8, 16 << 20, TwoLevel},
	} {
		p := New(members(c.ranks, c.perHost, lan), Options{SlotBytes: 1 << 20})
		require.Equal(t, c.want.String(), p.Explain(allReduce(c.bytes)).ID.String(), "%+v", c)
		require.Zero(t, testing.AllocsPerRun(10, func() { p.Choose(allReduce(c.bytes)) }))
	}
}

func TestTheSlowestMemberCounts(t *testing.T) {
	ms := members(4, 1, lan)
	require.Equal(t, OneShot, New(ms, Options{SlotBytes: 1 << 20}).Explain(allReduce(1024)).ID)
	ms[1].Costs.Message = 1e5
	require.Equal(t, Doubling, New(ms, Options{SlotBytes: 1 << 20}).Explain(allReduce(1024)).ID)
	ms[1].Costs.Latency = 1e7 // one member's high latency, as from a busy rendezvous, must not change the plan
	require.Equal(t, Doubling, New(ms, Options{SlotBytes: 1 << 20}).Explain(allReduce(1024)).ID)
}

// No estimate overflows, whatever costs a peer reports.
func TestNoCostOverflows(t *testing.T) {
	for _, x := range []float64{0, -1, math.NaN(), math.Inf(1)} {
		p := New(members(1024, 512, Costs{x, x, x, x, x, x, x, x}), Options{AnyOrder: true, SlotBytes: 1 << 20})
		for _, c := range p.Explain(Request{Op: ops.AllReduce, Bytes: 1 << 40, Widen: 8}).Candidates {
			require.True(t, c.Time > 0 || c.Not != "", "%v: %+v", x, c)
		}
	}
}

func TestForcing(t *testing.T) {
	why := func(perHost int, o Options) string {
		o.SlotBytes = 1 << 20
		return New(members(6, perHost, lan), o).Explain(allReduce(8)).Why
	}
	require.Equal(t, "forced; not in the fixed order of summation", why(1, Options{Force: Ring, AnyOrder: true}))
	require.Equal(t, "forced; not in the fixed order of summation", why(3, Options{Force: TwoLevel, AnyOrder: true}))
	require.Equal(t, "forced", why(2, Options{Force: TwoLevel, AnyOrder: true}))
	require.Contains(t, why(1, Options{Force: Ring}), "ring is forced, but it changes the order")
	require.Contains(t, why(6, Options{Force: Slices}), "but all ranks share memory")
	require.Contains(t, why(1, Options{Force: Pairwise}), "but it does not support all_reduce")
}

func TestNames(t *testing.T) {
	require.Len(t, names, len(table)+1)
	for i, a := range Algorithms() {
		require.Equal(t, ID(i+1), a.ID)
		require.Equal(t, a.ID.Scheduled(), a.build != nil)
		t.Setenv(knob.Plan.Name(), a.ID.String())
		name, err := knob.Plan.Get()
		require.NoError(t, err)
		var id ID
		require.NoError(t, id.UnmarshalText([]byte(name)))
		require.Equal(t, a.ID, id)
	}
}

// sumOf returns the fixed order of summation over terms, as a formula. An empty term stands for an inactive rank.
func sumOf(terms []string) string {
	for len(terms) > 1 {
		var next []string
		for pair := range slices.Chunk(terms, 2) {
			if len(pair) == 2 && pair[0] != "" && pair[1] != "" {
				next = append(next, "("+pair[0]+"+"+pair[1]+")")
			} else {
				next = append(next, strings.Join(pair, ""))
			}
		}
		terms = next
	}
	return terms[0]
}

// evaluate runs the schedules of all members on symbols instead of numbers, and returns what each member has stored, by block.
func evaluate(t *testing.T, p *Planner, id ID, op ops.Op, root int) []map[int]string {
	type way struct{ from, to, tag int }
	under := map[way][]string{}
	n := len(p.ranks)
	at, values, out := make([]int, n), make([]map[int32]string, n), make([]map[int]string, n)
	for i := range n {
		values[i], out[i] = map[int32]string{}, map[int]string{}
	}
	step := func(i int, s *Schedule, x Step) bool {
		rank, vs := p.ranks[i], values[i]
		switch x.Do {
		case Load:
			vs[x.Values[0]] = fmt.Sprintf("<%d.%d>", rank, s.Values[x.Values[0]].Block)
		case Send:
			w := way{rank, x.Peer, int(x.Tag)}
			require.Nil(t, under[w])
			require.True(t, op == ops.AllToAll || len(x.Values)*8*s.Piece(8) <= wire.MaxPayload)
			under[w] = []string{}
			for _, v := range x.Values {
				under[w] = append(under[w], vs[v])
			}
		case Recv:
			w := way{x.Peer, rank, int(x.Tag)}
			if under[w] == nil {
				return false
			}
			require.Len(t, under[w], len(x.Values))
			for k, v := range x.Values {
				vs[v] = under[w][k]
			}
			delete(under, w)
		case Sum, SumStore:
			var terms []string
			for _, v := range x.Values[1:] {
				leaf := int(s.Values[v].Leaf)
				terms = append(terms, make([]string, max(0, leaf+1-len(terms)))...)
				terms[leaf] = vs[v]
			}
			vs[x.Values[0]], x.Values = sumOf(terms), x.Values[:1]
		}
		for _, v := range x.Values {
			if k := int(s.Values[v].Block); x.Do == Store || x.Do == SumStore {
				require.True(t, out[i][k] == "" || out[i][k] == vs[v])
				out[i][k] = vs[v]
			}
		}
		return true
	}
	for moved := true; moved; {
		moved = false
		for i, rank := range p.ranks {
			for s := p.Schedule(id, op, rank, root); at[i] < len(s.Steps) && step(i, s, s.Steps[at[i]]); at[i]++ {
				moved = true
			}
		}
	}
	require.Empty(t, under)
	for i, rank := range p.ranks {
		require.Len(t, p.Schedule(id, op, rank, root).Steps, at[i], "rank %d is stuck", rank)
	}
	return out
}

// This checks the schedules for many sets of members and hosts. Every message is received and fits in a frame, every block reaches its
// place in the output, and every sum has exactly the fixed order.
func TestSchedules(t *testing.T) {
	long.Slow(t)
	for size := 2; size <= 40; size++ {
		r := rand.New(rand.NewPCG(uint64(size), 0))
		ms := members(size, 1+r.IntN(size/2), lan)
		for range r.IntN(2) * r.IntN(size-1) {
			i := r.IntN(len(ms))
			ms = slices.Delete(ms, i, i+1)
		}
		ms[r.IntN(len(ms))].Host = 99
		root := ms[r.IntN(len(ms))].Rank
		for _, a := range table[Slices-1:] {
			p := New(ms, Options{SlotBytes: 1 << 20})
			for _, op := range a.Ops {
				for i, got := range evaluate(t, p, a.ID, op, root) {
					for k := range p.Schedule(a.ID, op, root, root).Blocks {
						got, want := got[k], wanted(p.ranks, op, root, i, k)
						if a.Reorders {
							got, want = unordered(got), unordered(want)
						}
						require.Equal(t, want, got, "%v of %v, ranks %v: block %d of member %d", a.ID, op, p.ranks, k, i)
					}
				}
			}
		}
	}
}

func wanted(ranks []int, op ops.Op, root, me, block int) string {
	name := func(rank, block int) string { return fmt.Sprintf("<%d.%d>", rank, block) }
	switch {
	case op == ops.Barrier, (op == ops.Reduce || op == ops.Gather) && ranks[me] != root, (op == ops.ReduceScatter || op == ops.Scatter) && block != me:
		return ""
	case op == ops.Broadcast || op == ops.Scatter:
		return name(root, block)
	case op == ops.AllToAll:
		return name(ranks[block], me)
	case !reduces(op):
		return name(ranks[block], block)
	}
	terms := make([]string, slices.Max(ranks)+1)
	for _, r := range ranks {
		terms[r] = name(r, block)
	}
	return sumOf(terms)
}

func unordered(sum string) string {
	return fmt.Sprint(slices.Sorted(strings.FieldsFuncSeq(sum, func(c rune) bool { return strings.ContainsRune("(+)", c) })))
}

func TestRailsCountForLargeMessagesIfAllHaveIt(t *testing.T) {
	estimate := func(withRDMA, bytes int) time.Duration {
		ms := members(4, 1, lan)
		for i := range withRDMA {
			ms[i].RDMA = RDMACosts{Wire: 0.02, Register: 50e3, Pin: 0.02}
		}
		return New(ms, Options{SlotBytes: 1 << 20}).Explain(allReduce(bytes)).Candidates[0].Time
	}
	require.Less(t, estimate(4, 64<<20), estimate(0, 64<<20)/2)
	require.Equal(t, estimate(0, 64<<20), estimate(3, 64<<20))
	require.Equal(t, estimate(0, 64<<10), estimate(4, 64<<10))
}
