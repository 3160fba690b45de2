package collectives

import (
	"testing"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/dtype"

	"github.com/stretchr/testify/require"
)

// Between hosts, each rank receives only its own parts. A rank that has no part for it sends only its call.
func TestOnlyPartsAreSent(t *testing.T) {
	const n = 3 * testSlot
	for kind, want := range map[Kind][3][3]int{ // the expected payload, by sender and receiver
		Reduce:        {{0, n, 0}, {0, 0, 0}, {0, n, 0}},
		Gather:        {{0, n, 0}, {0, 0, 0}, {0, n, 0}},
		Scatter:       {{0, 0, 0}, {n, 0, n}, {0, 0, 0}},
		ReduceScatter: {{0, n, n}, {n, 0, n}, {n, n, 0}},
	} {
		w := newSim(t, 3, 3, Shape{SlotBytes: testSlot, Depth: 1, Lanes: 1})
		for _, x := range w.ranks {
			x.comm.cfg.Plan = plan.OneShot
		}
		k := &task{kind: kind, dt: dtype.F32, op: dtype.Sum, n: n, root: 1, size: 3}
		for r, x := range w.ranks {
			x.start(k.call(r), false)
			x.step()
			for to := range w.ranks {
				sent := 0
				for _, f := range w.wire[3*r+to] {
					sent += len(f.Payload)
				}
				if to != r {
					sent -= callBytes
				}
				require.Equal(t, want[r][to], sent, "%v from rank %d to %d", kind, r, to)
			}
		}
		w.run(func(x *simRank, o *Op) { require.NoError(t, k.verify(x, o)) })
	}
}

// An operation is rejected unless a chunk has room for one element for each rank.
func TestStagingBuffersTooSmallForAllParts(t *testing.T) {
	w := newSim(t, 1, 6, Shape{SlotBytes: 64, Depth: 1, Lanes: 1})
	for n, ok := range map[int]bool{8: true, 16: false} { // the five parts for other ranks fit with 8 bytes each, but not with 16
		k := &task{kind: ReduceScatter, dt: dtype.I64, op: dtype.Sum, n: n, size: 6}
		err := w.ranks[0].comm.Start(&Op{Call: *k.call(0)}, 1, w.ranks[0].comm.Current())
		if ok {
			require.NoError(t, err)
		} else {
			require.EqualError(t, err, "serry: reduce_scatter: the group's slots of 64 bytes are too small for parts of 6 ranks: create the group with a larger SlotBytes")
		}
	}
}
