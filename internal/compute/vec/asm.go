package vec

import (
	"math/bits"

	"github.com/serry-project/serry/internal/base/dtype"
)

// kernel identifies an assembly function, or none if it is 0. Its method run takes k sources and a length n, which counts bytes of the
// narrower of the source and destination types.
type kernel uint8

// Scale and AddScaled are not reductions. The kernel table lists them under these pseudo-operators.
const opScale, opAddScaled = dtype.PremulSum, 0

const (
	// asmLeast is the smallest number of bytes that an assembly kernel accepts.
	asmLeast = 64

	// asmMost is the most bytes of each source that one kernel call processes. Assembly cannot be preempted, so a long call would delay the
	// runtime's stop-the-world pauses.
	asmMost = 4096
)

// asmPiece returns how many of the remaining bytes the next kernel call should process. It leaves at least asmLeast for the last call.
func asmPiece(left, most int) int {
	if left > most {
		return min(most, left-asmLeast)
	}
	return left
}

// zeros holds the additive identities that stand in for an absent rank. zeros[0] is integer 0. zeros[1] to zeros[4] are -0 in
// floating-point types of 1, 2, 4 and 8 bytes, because x + -0 is x even if x is -0.
var zeros = func() (all [5][asmMost]byte) {
	for i := range all[1:] {
		for at := 1<<i - 1; at < asmMost; at += 1 << i {
			all[1+i][at] = 0x80
		}
	}
	return all
}()

// absent returns data that can stand in for an absent rank without changing the result. For Max and Min that is first, the first present
// source.
func (r *reduction) absent(dt dtype.DType, first *byte) *byte {
	switch {
	case r.op == dtype.Max || r.op == dtype.Min:
		return first
	case dt.Float():
		return &zeros[bits.Len(uint(dt.Size()))][0]
	}
	return &zeros[0][0]
}

// inAsm reduces with the assembly kernels, which take up to 8 ranks in one pass. It returns the number of bytes of dst that it has
// computed: all of them, all but a tail that is too short for a kernel, or 0 if no kernel applies.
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
			heights |= 1 << bits.Len(uint(ranks[present-1]^i)) >> 1
			if bits.OnesCount(heights) > 3 {
				return r.reduceByEights(r.srcs[ranks[0]])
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
		r.asm.run(&r.dst[lo<<r.widens], &s, k, n, r.divisor())
	}
	return len(r.dst)
}

// divisor returns the divisor that the kernels apply to a sum, or 0 for no division.
func (r *reduction) divisor() float64 {
	if r.op == dtype.Avg {
		return float64(r.n)
	}
	return 0
}

// reduceByEights reduces a tree that spans more than 8 ranks. It reduces groups of 8 ranks, then groups of 8 of those results, and so on. It works
// on blocks small enough that the intermediate results stay in the L1 cache, and returns the number of bytes of dst that it has computed.
func (r *reduction) reduceByEights(first []byte) int {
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

// block is the state of reduceByEights while it computes one part of dst.
type block struct {
	*reduction
	first []byte // the first source that is present
	tmp   []byte // space for 8 intermediate results at each height above 0
	room  int    // the size of one intermediate result in bytes
	lo, n int    // the block's offset and length, in elements
}

// sum reduces the subtree that starts at rank first into d. The subtree covers 8 ranks at height 0, and 8 times as many at each greater
// height.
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
		b.asmRoot.run(d, &s, 8, b.n*b.outSize, b.divisor())
	case height == 0:
		b.asmLeaf.run(d, &s, 8, b.n*b.size, 0)
	default:
		b.asmInner.run(d, &s, 8, b.n*b.wide, 0)
	}
}
