package kernels

import (
	"cmp"
	"slices"

	"github.com/serry-project/serry/internal/compute/gpu"
)

// Block is a copy between two ranges of one length that kernels can reach.
type Block struct{ Dst, Src []byte }

const (
	// LeastBlocks is the number of copies from which a kernel and its list take fewer driver calls.
	LeastBlocks = 4
	// largestBlock bounds what one thread block copies. A larger copy takes longer than its driver call.
	largestBlock = 256 << 10
)

// Suits reports whether the kernel copies a block well: it is small, and can be moved 16 bytes at a time.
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
	x.upload(l.batch)
	for first, end := 0, 0; first < n; first = end {
		size := len(blocks[first].Src)
		for end < n && len(blocks[end].Src) == size {
			end++
		}
		if end-first == 1 {
			l.batch.Copy(blocks[first].Dst, blocks[first].Src)
			continue
		}
		p, skip := &l.rows, uint64(8*first)
		*p = rowsParams{from: from + skip, to: to + skip, ends: ends, moves: uint32(end - first), columns: 1}
		p.column[0] = Column{Src: Side{Stride: 1}, Dst: Side{Stride: 1}, Bytes: uint64(size)}
		_ = l.launch(l.moveRows, end-first, bytesOf(p)) // the grid and the parameter are within their limits
	}
	return nil
}
