package vec

import (
	"math/bits"

	"github.com/serry-project/serry/internal/base/dtype"
)

// kernel is a function in assembly; 0 is none. Its run takes k sources and n bytes of the shorter of its two types.
type kernel uint8

// What is no reduction is in the table of kernels under these.
const opScale, opAddScaled = dtype.PremulSum, 0

const (
	// asmLeast is how many bytes a kernel in assembly takes at least.
	asmLeast = 64

	// asmMost is how many of each source it takes at most: it cannot be preempted, and holds up every stop-the-world.
	asmMost = 4096
)

// asmPiece is how many of the bytes that are left the next call takes: so many that the last has enough.
func asmPiece(left, most int) int {
	if left > most {
		return min(most, left-asmLeast)
	}
	return left
}

// zeros are what an absent rank adds: to integers 0, and to floating point, by its size, -0, since x + -0 is x where x is 0 too.
var zeros = func() (all [5][asmMost]byte) {
	for i := range all[1:] {
		for at := 1<<i - 1; at < asmMost; at += 1 << i {
			all[1+i][at] = 0x80
		}
	}
	return all
}()

// absent is what stands in for a rank without changing the result. For Max and Min that is the first source once more.
func (r *reduction) absent(dt dtype.DType, first *byte) *byte {
	switch {
	case r.op == dtype.Max || r.op == dtype.Min:
		return first
	case dt.Float():
		return &zeros[bits.Len(uint(dt.Size()))][0]
	}
	return &zeros[0][0]
}

// inAsm reduces with the kernels in assembly, up to 8 ranks in one pass. It returns how many bytes of dst it has done: all, or
// too few for a kernel remain, or none.
func (r *reduction) inAsm() int {
	total := len(r.dst) >> r.widens
	if r.asm == 0 || total < asmLeast {
		return 0
	}
	// Heights of the tree at which no two ranks meet are left out: ranks 0 and 16 take the kernel for two.
	var ranks, places [8]int
	present, heights := 0, uint(0)
	for i, b := range r.srcs {
		if b == nil {
			continue
		}
		if present > 0 {
			if heights |= 1 << bits.Len(uint(ranks[present-1]^i)) >> 1; bits.OnesCount(heights) > 3 {
				return r.octets(r.srcs[ranks[0]])
			}
		}
		ranks[present] = i
		present++
	}
	k := 1
	for ; heights != 0; heights, k = heights&(heights-1), 2*k {
		for i, rank := range ranks[:present] {
			if uint(rank)&heights&-heights != 0 {
				places[i] += k
			}
		}
	}
	if r.dt == r.out {
		k = max(k, 2) // only kernels that convert take one source
	}
	var s [8]*byte
	for lo, n := 0, 0; lo < total; lo += n {
		n = asmPiece(total-lo, asmMost>>r.narrows)
		if present < k {
			absent := r.absent(r.dt, &r.srcs[ranks[0]][lo])
			for i := range s[:k] {
				s[i] = absent
			}
		}
		for i, rank := range ranks[:present] {
			s[places[i]] = &r.srcs[rank][lo<<r.narrows]
		}
		r.asm.run(&r.dst[lo<<r.widens], &s, k, n, r.by())
	}
	return len(r.dst)
}

// by is what the kernels divide a sum by, or 0.
func (r *reduction) by() float64 {
	if r.op == dtype.Avg {
		return float64(r.n)
	}
	return 0
}

// octets reduces more than 8 ranks: 8 at a time, and then 8 of these sums, which stay in the first-level cache.
func (r *reduction) octets(first []byte) int {
	height := (bits.Len(uint(len(r.srcs)-1)) - 1) / 3
	least := asmLeast / min(r.size, r.outSize)
	most := treeBytes / (8 * height) / r.wide &^ (least - 1)
	if most == 0 {
		return 0
	}
	var tmp [treeBytes]byte
	b := block{reduction: r, first: first, tmp: tmp[:], room: most * r.wide}
	done := len(r.dst) / r.outSize &^ (least - 1)
	for ; b.lo < done; b.lo += b.n {
		b.n = min(most, done-b.lo)
		b.sum(&r.dst[b.lo*r.outSize], 0, height, true)
	}
	return done * r.outSize
}

// block is a part of dst that octets makes.
type block struct {
	*reduction
	first []byte // of the sources
	tmp   []byte // 8 sums for each height above 0
	room  int    // bytes of a sum
	lo, n int    // where it lies, in elements
}

// sum makes d of the ranks from first on, 8 at height 0 and 8 times as many at each height above.
func (b *block) sum(d *byte, first, height int, root bool) {
	var s [8]*byte
	at := b.lo * b.size
	for i := range s {
		rank := first + i<<(3*height)
		switch {
		case height > 0 && rank < len(b.srcs):
			s[i] = &b.tmp[(8*(height-1)+i)*b.room]
			b.sum(s[i], rank, height-1, false)
		case height > 0:
			s[i] = b.absent(b.acc, &b.first[at])
		case rank < len(b.srcs) && b.srcs[rank] != nil:
			s[i] = &b.srcs[rank][at]
		default:
			s[i] = b.absent(b.dt, &b.first[at])
		}
	}
	switch {
	case root:
		b.asmRoot.run(d, &s, 8, b.n*b.outSize, b.by())
	case height == 0:
		b.asmLeaf.run(d, &s, 8, b.n*b.size, 0)
	default:
		b.asmInner.run(d, &s, 8, b.n*b.wide, 0)
	}
}
