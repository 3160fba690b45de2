package plan

import (
	"testing"

	"github.com/serry-project/serry/internal/gpu/kernels"
	"github.com/serry-project/serry/internal/ops"

	"github.com/stretchr/testify/require"
)

func TestGPUPlansNeedOnlyWhatAGPUCanDo(t *testing.T) {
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
					require.True(t, id.Scheduled(), "%v of %d ranks by %v", op, n, id)
					s := p.Schedule(id, op, 0, 0)
					for _, step := range s.Steps {
						if step.Do == Share || step.Do >= Sum && len(step.Values)-1 > kernels.MaxSources {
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
