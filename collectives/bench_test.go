package collectives

import (
	"fmt"
	"testing"

	"github.com/serry-project/serry/internal/base/dtype"
)

// BenchmarkAllReduce measures an operation's total cost for all ranks of a host. They run in one goroutine, so none waits.
func BenchmarkAllReduce(b *testing.B) {
	for _, ranks := range []int{1, 2, 4} {
		for _, bytes := range []int{8, 4096} {
			b.Run(fmt.Sprintf("ranks=%d/bytes=%d", ranks, bytes), func(b *testing.B) {
				w := newSim(b, 1, ranks, Shape{SlotBytes: testSlot, Depth: 4, Lanes: 1})
				ops := make([]Op, ranks)
				for r := range ops {
					ops[r].Call = Call{Kind: AllReduce, DType: dtype.F32, Reduce: dtype.Sum, In: make([]byte, bytes), Out: make([]byte, bytes)}
				}
				b.ReportAllocs()
				for seq := uint64(1); b.Loop(); seq++ {
					for r, x := range w.ranks {
						if err := x.comm.Start(&ops[r], seq, x.comm.Current()); err != nil {
							b.Fatal(err)
						}
						x.comm.Step(&ops[r], true)
					}
					for r, x := range w.ranks {
						if r < ranks-1 {
							if st := x.comm.Step(&ops[r], true); st != Done {
								b.Fatal(st)
							}
						}
					}
				}
			})
		}
	}
}

// BenchmarkOthers is like BenchmarkAllReduce for the other operations, on 3 ranks with parts of 8 bytes.
func BenchmarkOthers(b *testing.B) {
	const ranks = 3
	for kind := Barrier; kind < numKinds; kind++ {
		if kind == AllReduce || kind == Exchange {
			continue
		}
		b.Run(kind.String(), func(b *testing.B) {
			w := newSim(b, 1, ranks, Shape{SlotBytes: testSlot, Depth: 4, Lanes: 1})
			k := task{kind: kind, dt: dtype.F32, op: dtype.Sum, n: 8, size: ranks}
			ops := make([]Op, ranks)
			for r := range ops {
				ops[r].Call = *k.call(r)
			}
			b.ReportAllocs()
			for seq := uint64(1); b.Loop(); seq++ {
				for r, x := range w.ranks {
					if err := x.comm.Start(&ops[r], seq, x.comm.Current()); err != nil {
						b.Fatal(err)
					}
					x.comm.Step(&ops[r], true)
				}
				for r, x := range w.ranks[:ranks-1] {
					if st := x.comm.Step(&ops[r], true); st != Done {
						b.Fatal(st)
					}
				}
			}
		})
	}
}
