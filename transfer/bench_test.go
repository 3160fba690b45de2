package transfer_test

import (
	"fmt"
	"testing"

	"github.com/serry-project/serry/transfer"
)

// BenchmarkTransfer is for profiles. serry bench transfer has the comparisons.
func BenchmarkTransfer(b *testing.B) {
	for _, links := range []string{"auto", "tcp"} {
		target, e, local := spawn(b, spec{Size: 64 << 20, Links: links}), open(b, transfer.Config{}), random(1, 64<<20)
		register(b, e, local)
		p, key := connect(b, e, target.addr)
		for _, shape := range [][2]int{{1, 4 << 10}, {256, 64 << 10}, {1, 64 << 20}} {
			for op, name := range []string{"read", "write"} {
				b.Run(fmt.Sprintf("%s/%s/%dx%d", links, name, shape[0], shape[1]), func(b *testing.B) {
					var requests []transfer.Request
					for i := range shape[0] {
						at := 2 * i * shape[1]
						requests = append(requests, transfer.Request{Op: transfer.Op(op), Key: key, Offset: uint64(at), Local: local[at:][:shape[1]]})
					}
					b.SetBytes(int64(shape[0] * shape[1]))
					for b.Loop() {
						if err := p.Transfer(b.Context(), requests, plain); err != nil {
							b.Fatal(err)
						}
					}
				})
			}
		}
	}
}
