package mover

import (
	"cmp"
	"slices"

	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/transport/region"
	"github.com/serry-project/serry/transfer"
)

// accessible reports whether the local memory of all requests is mapped. The engine trusts registered memory, which its caller may
// have freed since, and copyOwn bypasses the engine.
func accessible(requests []transfer.Request) bool {
	return !slices.ContainsFunc(requests, func(r transfer.Request) bool { return !region.Accessible(r.Local, r.Op == transfer.Read) })
}

// extent is the address range of a span's local memory.
type extent struct {
	start, end uint64
	span       int
}

// markOverlaps finds the spans of a read that share memory, as when a caller sends unwanted values to one scratch buffer. Each of
// them must be read and summed before the next one overwrites it.
func (b *Batch) markOverlaps() {
	b.extents = b.extents[:0]
	for i := range b.Spans {
		if local := b.Spans[i].Local; len(local) > 0 {
			b.extents = append(b.extents, extent{cma.Addr(local), cma.Addr(local) + uint64(len(local)), i})
		}
	}
	slices.SortFunc(b.extents, func(x, y extent) int { return cmp.Compare(x.start, y.start) })
	var furthest extent
	for _, e := range b.extents {
		if e.start < furthest.end {
			b.Spans[e.span].overlaps, b.Spans[furthest.span].overlaps = true, true
		}
		if e.end > furthest.end {
			furthest = e
		}
	}
}
