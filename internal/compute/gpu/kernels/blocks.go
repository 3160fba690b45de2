package kernels

import (
	"cmp"
	"slices"

	"github.com/serry-project/serry/internal/compute/gpu"
)

// Block is a copy between two ranges of equal length, both of which the GPU's kernels can access.
type Block struct{ Dst, Src []byte }

const (
	// LeastBlocks is the number of copies from which one kernel launch is clearly cheaper than separate copies.
	LeastBlocks = 4
	// largestBlock is the size of the largest copy that the kernel takes. A larger copy outlasts its own driver call, so a kernel would
	// save nothing.
	largestBlock = 256 << 10
)

// Suits reports whether the copy kernel handles b efficiently: b must be small, and aligned to 16 bytes.
func (b Block) Suits() bool {
	return len(b.Src) <= largestBlock && (gpu.Address(b.Dst)|gpu.Address(b.Src))%16 == 0
}

// MoveBlocks queues the copies of blocks in any order, with one kernel for all that have the same size. It sorts blocks. The stream
// must have finished the last MoveBlocks, MoveRows or WeightedSum. After an error nothing was queued.
func (l *Launcher) MoveBlocks(blocks []Block) error {
	if err := l.Reserve(len(blocks)); err != nil {
		return err
	}
	slices.SortFunc(blocks, func(a, b Block) int { return cmp.Compare(len(a.Src), len(b.Src)) })
	x, n := &l.lists, len(blocks)
	from, sources := x.take(8 * n)
	to, destinations := x.take(8 * n)
	ends, counts := x.take(4 * n)
	for i, b := range blocks {
		le.PutUint64(sources[8*i:], gpu.Address(b.Src))
		le.PutUint64(destinations[8*i:], gpu.Address(b.Dst))
		le.PutUint32(counts[4*i:], uint32(i+1))
	}
	p := &l.move
	x.pass(l.batch, &p.lists)
	for first, end := 0, 0; first < n; first = end {
		size := len(blocks[first].Src)
		for end < n && len(blocks[end].Src) == size {
			end++
		}
		if end-first == 1 {
			l.batch.Copy(blocks[first].Dst, blocks[first].Src)
			continue
		}
		p.from, p.to, p.ends, p.count = from+uint32(8*first), to+uint32(8*first), ends, 0
		warps := p.rows.describe([]Column{{Src: Side{Stride: 1}, Dst: Side{Stride: 1}, Bytes: uint64(size)}}, end-first, Cast{}, Copies{})
		_ = l.launchWarps(l.moveRows, warps, bytesOf(p)) // cannot fail: the grid and the parameter are within their limits
	}
	return nil
}
