package plan

import (
	"slices"
	"testing"

	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
	"github.com/serry-project/serry/internal/testing/long"

	"github.com/stretchr/testify/require"
)

func TestGPUPlansNeedOnlyWhatAGPUCanDo(t *testing.T) {
	long.Slow(t)
	costs := Costs{Hop: 100, Switch: 2000, Copy: 0.1, Reduce: 0.05, Latency: 10_000, Message: 5000, Byte: 0.4}
	for _, n := range []int{1, 2, 8, 256, 257, 1024} {
		members := make([]Member, n)
		for r := range members {
			members[r] = Member{Rank: r, Host: uint64(r / 8), Cores: 64, Costs: costs}
		}
		for force := Auto; force.Known(); force++ {
			p := New(members, Options{Force: force, AnyOrder: force.Reorders(), SlotBytes: 1 << 20, GPU: true})
			require.True(t, p.Disseminates(), "ranks of one host would skip the completion hop")
			for _, op := range Algorithms()[0].Ops {
				for _, bytes := range []int{4, 256 << 20} {
					if op == ops.Barrier {
						continue
					}
					id, _ := p.Choose(Request{Op: op, Bytes: bytes, Widen: 2})
					s := p.Schedule(id, op, 0, 0)
					for _, step := range s.Steps {
						if step.Do == Share || step.Stage != 0 || step.Do >= Sum && len(step.Values)-1 > kernels.MaxSources {
							t.Fatalf("%v of %d ranks by %v has the step %+v", op, n, id, step)
						}
					}
					for _, v := range s.Values {
						require.Less(t, v.Form, Cell)
					}
					if n == 8 && force == Auto && op == ops.AllReduce && bytes > 4 {
						require.Equal(t, Slices, id)
					}
				}
			}
		}
	}
}

func TestGPUChoices(t *testing.T) {
	for _, c := range []struct {
		op                    ops.Op
		ranks, perHost, bytes int
		want                  ID
	}{
		{ops.AllReduce, 8, 8, 16 << 10, OneShot}, {ops.Broadcast, 8, 8, 16 << 10, OneShot}, {ops.Reduce, 8, 8, 16 << 10, OneShot},
		{ops.AllGather, 8, 8, 128 << 10, Slices}, {ops.ReduceScatter, 8, 8, 128 << 10, Slices}, {ops.AllReduce, 16, 8, 16 << 10, OneShot},
		{ops.AllReduce, 8, 8, 128 << 20, Slices}, {ops.AllReduce, 16, 8, 128 << 20, TwoLevel}, {ops.AllReduce, 32, 8, 1 << 30, TwoLevel},
		{ops.ReduceScatter, 32, 8, 256 << 20, TwoLevel}, {ops.AllGather, 32, 8, 256 << 20, TwoLevel},
	} {
		p := New(members(c.ranks, c.perHost, lan), Options{SlotBytes: 1 << 20, GPU: true})
		choice := p.Explain(Request{Op: c.op, Bytes: c.bytes, Widen: 2})
		require.Equal(t, c.want.String(), choice.ID.String(), "%+v: %+v", c, choice)
		require.GreaterOrEqual(t, p.Schedule(choice.ID, c.op, 0, 0).ReadPiece(2), 8<<20)
	}
}

// The schedules that only GPUs use also sum in the fixed order, even with inactive ranks and with hosts whose ranks are not one subtree.
func TestGPUSchedules(t *testing.T) {
	for size := 4; size <= 20; size++ {
		ms := slices.Delete(members(size+1, 2+size%3, lan), size/2, size/2+1)
		p, root := New(ms, Options{SlotBytes: 1 << 20, GPU: true}), ms[size/3].Rank
		for _, id := range []ID{OneShot, TwoLevel} {
			for _, op := range table[id-1].Ops {
				if p.refusesOnGPU(id, op) != "" {
					continue
				}
				for i, got := range evaluate(t, p, id, op, root) {
					for k := range p.Schedule(id, op, root, root).Blocks {
						require.Equal(t, wanted(p.ranks, op, root, i, k), got[k], "%v of %v, ranks %v: block %d of member %d", id, op, p.ranks, k, i)
					}
				}
			}
		}
	}
}
