package vec

import (
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/vec/naive"
)

// fill makes elements, floats among them that are hard: NaN with payloads, both
// infinities and zeros, subnormals, near overflow.
func fill(rng *rand.Rand, b []byte, dt dtype.DType, hard bool) {
	odd := []uint32{0x7fc00000, 0x7f800001, 0xffc12345, 0x7f800000, 0xff800000, 0, 0x80000000, 1, 0x80000001, 0x007fffff,
		0x7f7fffff, 0xff7fffff, 0x3f800000, 0x3f808000, 0x3f818000, 0x7fffffff}
	for i := range b {
		b[i] = byte(rng.Uint32())
		if dt == dtype.Bool && rng.IntN(2) == 0 {
			b[i] = 0
		}
	}
	if !dt.Float() && !dt.Complex() {
		return
	}
	if dt.Complex() {
		dt = map[dtype.DType]dtype.DType{dtype.C64: dtype.F32, dtype.C128: dtype.F64}[dt]
	}
	for i := 0; i < len(b); i += dt.Size() {
		u := odd[rng.IntN(len(odd))]
		switch {
		case hard && rng.IntN(4) != 0: // any bits
		case hard && dt == dtype.F64:
			binary.LittleEndian.PutUint64(b[i:], math.Float64bits(float64(math.Float32frombits(u)))+uint64(u&1))
		case hard && dt == dtype.F16:
			binary.LittleEndian.PutUint16(b[i:], uint16(u>>16&0x8000|u>>13&0x7fff))
		case hard:
			copy(b[i:i+dt.Size()], binary.LittleEndian.AppendUint32(nil, u)[4-dt.Size():])
		case dt == dtype.F64:
			binary.LittleEndian.PutUint64(b[i:], math.Float64bits(rng.NormFloat64()))
		default:
			naive.PutFloat(b[i:], float32(rng.NormFloat64()), dt)
		}
	}
}

// buffer is memory of n bytes that begins off bytes behind an aligned address.
func buffer(n, off int) []byte {
	return bytesOf(make([]uint64, n/8+3))[off : off+n : off+n]
}

type how struct {
	dt dtype.DType
	op dtype.ReduceOp
}

// reductions lists what there is.
func reductions() (all []how) {
	for _, dt := range dtype.All() {
		for _, op := range dtype.Ops() {
			if dtype.Reducible(dt, op) == nil {
				all = append(all, how{dt, op})
			}
		}
	}
	return all
}

// TestReduceIsTheTree compares each reduction of each type with the naive one.
func TestReduceIsTheTree(t *testing.T) {
	for _, h := range reductions() {
		t.Run(fmt.Sprint(h.op, " of ", h.dt), rapid.MakeCheck(func(t *rapid.T) { oneReduction(t, h.dt, h.op) }))
	}
}

func oneReduction(t *rapid.T, dt dtype.DType, op dtype.ReduceOp) {
	ranks := rapid.OneOf(rapid.IntRange(1, 5), rapid.IntRange(1, 40)).Draw(t, "ranks")
	n := rapid.OneOf(rapid.IntRange(0, 40), rapid.IntRange(0, 40), rapid.IntRange(500, 1500)).Draw(t, "elements")
	dead := rapid.SampledFrom([]int{0, 0, 10, 50, 90}).Draw(t, "percent absent")
	rng := rand.New(rand.NewPCG(rapid.Uint64().Draw(t, "seed"), 1))
	hard := rapid.Bool().Draw(t, "hard")
	skew := rapid.Bool().Draw(t, "unaligned")
	offset := func() int {
		if skew {
			return rng.IntN(8)
		}
		return 0
	}
	if ranks > 9 {
		n = min(n, 200)
	}

	srcs := make([][]byte, ranks)
	contributors := 0
	for r := range srcs {
		if rng.IntN(100) < dead && (contributors > 0 || r < ranks-1) {
			continue
		}
		srcs[r] = buffer(n*dt.Size(), offset())
		fill(rng, srcs[r], dt, hard)
		contributors++
	}
	want := naive.Reduce(srcs, dt, op, contributors)

	const guard = 16
	around := buffer(n*dt.Size()+2*guard, offset())
	dst := around[guard : len(around)-guard]
	Reduce(dst, srcs, dt, op, contributors)
	mustEqual(t, want, dst, dt, "reduce")
	clear(dst)
	require.Equal(t, make([]byte, len(around)), around, "written outside")

	// Last, because it overwrites a source.
	var alive []int
	for r, b := range srcs {
		if b != nil {
			alive = append(alive, r)
		}
	}
	own := srcs[alive[rng.IntN(len(alive))]]
	Reduce(own, srcs, dt, op, contributors)
	mustEqual(t, want, own, dt, "in place of a source")
}

// TestScale compares the contributions to a PremulSum with the naive ones.
func TestScale(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		dt := rapid.SampledFrom([]dtype.DType{dtype.F32, dtype.F64, dtype.BF16, dtype.F16, dtype.F8E4M3, dtype.F8E5M2, dtype.C64, dtype.C128}).Draw(t, "dtype")
		n := rapid.OneOf(rapid.IntRange(0, 40), rapid.IntRange(500, 3000)).Draw(t, "elements")
		factor := rapid.OneOf(rapid.Float64Range(-3, 3), rapid.SampledFrom([]float64{0, 1, 0.5, 1e-40, 1e300, 0.1})).Draw(t, "factor")
		rng := rand.New(rand.NewPCG(rapid.Uint64().Draw(t, "seed"), 1))
		src := buffer(n*dt.Size(), rng.IntN(8))
		fill(rng, src, dt, rapid.Bool().Draw(t, "hard"))
		want := naive.Scale(src, dt, factor)
		dst := buffer(len(src), rng.IntN(8))
		Scale(dst, src, dt, factor)
		mustEqual(t, want, dst, dt, "scale")
		Scale(src, src, dt, factor)
		mustEqual(t, want, src, dt, "in place")
	})
}

// TestRounding takes f32 of all sizes through the kernels that round two at once, and every other time what lies in the
// middle between two results, or next to it.
func TestRounding(t *testing.T) {
	for dt, middle := range map[dtype.DType]uint32{dtype.F16: 0x1000, dtype.BF16: 0x8000} {
		wide, got, want := make([]byte, 4<<10), make([]byte, 2<<10), make([]byte, 2<<10)
		u := uint32(0)
		for range 1 << 10 {
			for i := 0; i < len(wide); i += 4 {
				u += 4801 // once around
				x := u
				if i%8 == 0 {
					x = u&^(2*middle-1) | middle + uint32(i/8%3) - 1
				}
				binary.LittleEndian.PutUint32(wide[i:], x)
				f := math.Float32frombits(x)
				if f != f {
					f = math.Float32frombits(0x7fc00000)
				}
				naive.PutFloat(want[i/2:], f, dt)
			}
			roundHalf(dt, got, wide)
			mustEqual(t, want, got, dt, "rounded")
		}
	}
}

func mustEqual(t require.TestingT, want, got []byte, dt dtype.DType, what string) {
	if string(want) == string(got) {
		return
	}
	for i := 0; i < len(want); i += dt.Size() {
		if string(want[i:i+dt.Size()]) != string(got[i:i+dt.Size()]) {
			require.FailNow(t, fmt.Sprintf("%s: element %d is %x, want %x", what, i/dt.Size(), got[i:i+dt.Size()], want[i:i+dt.Size()]))
		}
	}
	require.Len(t, got, len(want), what)
}

func TestThousandRanks(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	n := 300
	if testing.Short() { // emulated, or under the race detector
		n = 100
	}
	for _, dt := range dtype.All() {
		srcs := make([][]byte, MaxRanks)
		for r := range srcs {
			if r%97 != 3 {
				srcs[r] = buffer(n*dt.Size(), 0)
				fill(rng, srcs[r], dt, false)
			}
		}
		dst := buffer(n*dt.Size(), 0)
		for _, op := range dtype.Ops() {
			if dtype.Reducible(dt, op) != nil {
				continue
			}
			Reduce(dst, srcs, dt, op, 1013)
			mustEqual(t, naive.Reduce(srcs, dt, op, 1013), dst, dt, fmt.Sprint(dt, op))
		}
	}
}

// TestOrderMatters makes sure that the test above could fail: summed left to
// right these differ.
func TestOrderMatters(t *testing.T) {
	f := func(vs ...float32) (srcs [][]byte) {
		for _, v := range vs {
			if v != v {
				srcs = append(srcs, nil)
				continue
			}
			srcs = append(srcs, binary.LittleEndian.AppendUint32(nil, math.Float32bits(v)))
		}
		return srcs
	}
	absent := float32(math.NaN())
	sum := func(vs ...float32) float32 {
		dst := make([]byte, 4)
		Reduce(dst, f(vs...), dtype.F32, dtype.Sum, 1)
		return naive.Float(dst, dtype.F32)
	}
	const big = 1 << 24
	require.Equal(t, float32(big+2), sum(big, 0, 1, 1))         // ((big+0)+(1+1))
	require.Equal(t, float32(big), sum(big, 1, 0, 1))           // ((big+1)+(0+1)), each 1 lost
	require.Equal(t, float32(big+2), sum(big, absent, 1, 1))    // (big+(1+1))
	require.Equal(t, float32(big), sum(big, 1, absent, 1))      // ((big+1)+1)
	require.Equal(t, float32(big), sum(big, 1, 1))              // 3 ranks: ((big+1)+1)
	require.Equal(t, float32(big+2), sum(1, absent, 1, 0, big)) // ((1+(1+0))+big)
}

func TestMaxKeepsTheFirstNaN(t *testing.T) {
	put := func(u uint32) []byte { return binary.LittleEndian.AppendUint32(nil, u) }
	srcs := [][]byte{put(0x3f800000), nil, put(0xffc12345), put(0x7f800001), put(0x7f800000)}
	dst := make([]byte, 4)
	Reduce(dst, srcs, dtype.F32, dtype.Max, 4)
	require.Equal(t, uint32(0xffc12345), binary.LittleEndian.Uint32(dst))
	Reduce(dst, [][]byte{put(0x80000000), put(0)}, dtype.F32, dtype.Max, 2)
	require.Equal(t, uint32(0), binary.LittleEndian.Uint32(dst), "+0 is greater")
}

func TestIntegers(t *testing.T) {
	b := func(v byte) []byte { return []byte{v} }
	dst := make([]byte, 1)
	Reduce(dst, [][]byte{b(200), b(100)}, dtype.U8, dtype.Sum, 2)
	require.Equal(t, byte(44), dst[0], "wraps")
	Reduce(dst, [][]byte{b(200), b(101)}, dtype.U8, dtype.Avg, 2)
	require.Equal(t, byte(150), dst[0], "does not")
	put := func(v int32) []byte { return binary.LittleEndian.AppendUint32(nil, uint32(v)) }
	dst = make([]byte, 4)
	Reduce(dst, [][]byte{put(-7), put(0)}, dtype.I32, dtype.Avg, 2)
	require.Equal(t, int32(-3), int32(binary.LittleEndian.Uint32(dst)), "toward zero")
	Reduce(dst, [][]byte{put(math.MaxInt32), put(math.MaxInt32)}, dtype.I32, dtype.Avg, 2)
	require.Equal(t, int32(math.MaxInt32), int32(binary.LittleEndian.Uint32(dst)))
}

func TestBugsPanic(t *testing.T) {
	b := make([]byte, 8)
	for name, f := range map[string]func(){
		"no rank":      func() { Reduce(b, [][]byte{nil, nil}, dtype.F32, dtype.Sum, 1) },
		"length":       func() { Reduce(b, [][]byte{b, b[:4]}, dtype.F32, dtype.Sum, 2) },
		"half element": func() { Reduce(b[:6], [][]byte{b[:6]}, dtype.F32, dtype.Sum, 1) },
		"contributors": func() { Reduce(b, [][]byte{b}, dtype.F32, dtype.Avg, 0) },
		"type":         func() { Reduce(b, [][]byte{b}, 0, dtype.Avg, 1) },
		"op":           func() { Reduce(b, [][]byte{b}, dtype.F32, 0, 1) },
		"ranks":        func() { Reduce(b, make([][]byte, MaxRanks+1), dtype.F32, dtype.Sum, 1) },
		"conversion":   func() { Convert(b, dtype.I32, b, dtype.F32) },
		"converted":    func() { Convert(b, dtype.BF16, b, dtype.F32) },
		"added":        func() { AddScaled(b, b, dtype.BF16, 1) },
		"copy":         func() { Copy(b, b[:4]) },
	} {
		require.Panics(t, f, name)
	}
}

func TestCopy(t *testing.T) {
	rng := rand.New(rand.NewPCG(5, 6))
	for _, n := range []int{0, 1, 64 << 10, 64<<10 + 1, 200000} {
		src, dst := make([]byte, n), make([]byte, n)
		fill(rng, src, dtype.U8, false)
		Copy(dst, src)
		require.Equal(t, src, dst)
	}
}

func TestNothingAllocates(t *testing.T) {
	for _, n := range []int{2, 4096} {
		for _, ranks := range []int{1, 2, 3, 4, 8, 33} {
			for _, h := range reductions() {
				for _, off := range []int{0, 1} {
					srcs := make([][]byte, ranks)
					for r := range srcs {
						srcs[r] = buffer(n*h.dt.Size(), off)
					}
					dst := buffer(n*h.dt.Size(), 0)
					require.Zero(t, testing.AllocsPerRun(3, func() { Reduce(dst, srcs, h.dt, h.op, ranks) }), "%v %d ranks %d elements", h, ranks, n)
				}
			}
		}
	}
}

func BenchmarkReduce(b *testing.B) {
	rng := rand.New(rand.NewPCG(7, 8))
	for _, dt := range []dtype.DType{dtype.F32, dtype.BF16, dtype.F16, dtype.F8E4M3, dtype.F64, dtype.I32, dtype.U8} {
		for _, op := range []dtype.ReduceOp{dtype.Sum, dtype.Avg, dtype.Max} {
			for _, ranks := range []int{1, 2, 3, 4, 8} {
				for _, bytes := range []int{8, 64 << 10, 1 << 20, 16 << 20} {
					if op != dtype.Sum && (ranks != 2 || bytes == 8) {
						continue
					}
					srcs := make([][]byte, ranks)
					for r := range srcs {
						srcs[r] = buffer(bytes, 0)
						fill(rng, srcs[r], dt, false)
					}
					dst := buffer(bytes, 0)
					b.Run(fmt.Sprintf("%v/%v/%dranks/%dB", dt, op, ranks, bytes), func(b *testing.B) {
						b.SetBytes(int64(bytes * ranks))
						for b.Loop() {
							Reduce(dst, srcs, dt, op, ranks)
						}
					})
				}
			}
		}
	}
}

// BenchmarkCopy is what memory allows.
func BenchmarkCopy(b *testing.B) {
	for _, bytes := range []int{8, 64 << 10, 1 << 20, 16 << 20} {
		src, dst := buffer(bytes, 0), buffer(bytes, 0)
		fill(rand.New(rand.NewPCG(7, 8)), src, dtype.U8, false)
		b.Run(fmt.Sprintf("%dB", bytes), func(b *testing.B) {
			b.SetBytes(int64(bytes))
			for b.Loop() {
				Copy(dst, src)
			}
		})
	}
}
