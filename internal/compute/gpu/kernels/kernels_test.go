package kernels

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"regexp"
	"strings"
	"testing"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/compute/vec"
	"github.com/serry-project/serry/internal/compute/vec/naive"

	"github.com/stretchr/testify/require"
)

// bench is a Launcher with device memory that a test fills and reuses.
type bench struct {
	*Launcher
	t      *testing.T
	memory []byte
	used   int
}

func newBench(t *testing.T) *bench {
	d := gputest.Open(t, 0)
	pool := d.NewPool()
	l, err := New(gputest.NewStream(t, d).NewBatch(), pool)
	require.NoError(t, err)
	t.Cleanup(func() { l.Close(); pool.Close() })
	return &bench{Launcher: l, t: t, memory: gputest.Alloc(t, d, 32<<20)}
}

// put copies b to device memory that starts skew bytes after a multiple of 256.
func (b *bench) put(data []byte, skew int) []byte {
	if data == nil {
		return nil
	}
	dst := b.memory[b.used+skew:][:len(data)]
	b.used += (skew + len(data) + 255) &^ 255
	require.NoError(b.t, gputest.Copy(dst, data))
	return dst
}

func (b *bench) get(data []byte) []byte {
	require.NoError(b.t, b.batch.Submit())
	require.NoError(b.t, b.batch.Stream().Synchronize(context.Background()))
	return gputest.Download(b.t, data)
}

const guard = 32

// output returns n bytes of device memory, and a function that reads them and checks that the bytes around them are untouched.
func (b *bench) output(n, skew int) ([]byte, func() []byte) {
	fence := bytes.Repeat([]byte{0xa5}, n+2*guard)
	whole := b.put(fence, skew)
	return whole[guard:][:n], func() []byte {
		got := b.get(whole)
		require.Equal(b.t, fence[:2*guard], append(got[:guard:guard], got[guard+n:]...), "the kernel wrote outside of its output")
		return got[guard:][:n]
	}
}

func (b *bench) reduce(n int, srcs [][]byte, r Reduction, skew int) []byte {
	b.used = 0
	there := make([][]byte, len(srcs))
	for i, src := range srcs {
		there[i] = b.put(src, skew)
	}
	dst, read := b.output(n, skew)
	require.NoError(b.t, b.Reduce(dst, there, r))
	return read()
}

func same(t *testing.T, want, got []byte, size int, what ...any) {
	t.Helper()
	require.Len(t, got, len(want))
	for i := 0; i < len(want) && !bytes.Equal(want, got); i += size {
		if !bytes.Equal(want[i:i+size], got[i:i+size]) {
			t.Fatalf("%v: element %d is % x on the GPU, and % x on the CPU", what, i/size, got[i:i+size], want[i:i+size])
		}
	}
}

// elements are ordinary values, or any bits: NaNs, infinities and subnormal numbers too.
func elements(rng *rand.Rand, dt dtype.DType, n int, ordinary bool) []byte {
	b := make([]byte, n*dt.Size())
	naive.Fill(b, dt, rng.Uint64)
	for i := 0; !ordinary && i < len(b); i++ {
		b[i] = []byte{byte(rng.Uint32()), byte(rng.Uint32()), 0, 0, 0x80, 0x7f, 0xff, 0xf0}[rng.IntN(8)]
	}
	return b
}

func every16() []byte {
	var b []byte
	for v := range 1 << 16 {
		b = binary.LittleEndian.AppendUint16(b, uint16(v))
	}
	return b
}

func shuffled16(rng *rand.Rand) []byte {
	var b []byte
	for _, v := range rng.Perm(1 << 16) {
		b = binary.LittleEndian.AppendUint16(b, uint16(v))
	}
	return b
}

func eachReduction(f func(dt dtype.DType, op dtype.ReduceOp)) {
	for _, dt := range dtype.All() {
		for _, op := range dtype.Ops() {
			if dtype.Reducible(dt, op) == nil {
				f(dt, op)
			}
		}
	}
}

func TestGPUReductionsHaveTheBitsOfTheCPU(t *testing.T) {
	b, rng := newBench(t), rand.New(rand.NewPCG(1, 2))
	eachReduction(func(dt dtype.DType, op dtype.ReduceOp) {
		for round, ranks := range []int{1, 2, 3, 8, 13, 70, 16} {
			srcs, n, present := make([][]byte, ranks), 1+rng.IntN(1500), 0
			for r := range srcs {
				if r == ranks/2 || rng.IntN(4) > 0 {
					srcs[r], present = elements(rng, dt, n, round%2 == 1), present+1
				}
			}
			want := make([]byte, n*dt.Size())
			vec.Reduce(want, srcs, dt, op, present)
			got := b.reduce(len(want), srcs, Reduction{DType: dt, Op: op, Contributors: present}, round%3*min(dt.Size(), 8))
			same(t, want, got, dt.Size(), op, dt, ranks)
		}
	})
}

func TestGPUPartialResultsHaveTheBitsOfTheCPU(t *testing.T) {
	b, rng := newBench(t), rand.New(rand.NewPCG(3, 4))
	eachReduction(func(dt dtype.DType, op dtype.ReduceOp) {
		for _, ordinary := range []bool{true, false} {
			const n = 301
			size := vec.PartialSize(dt, op)
			partials := make([][]byte, 6)
			for _, i := range []int{0, 2, 5} {
				srcs := [][]byte{elements(rng, dt, n, ordinary), elements(rng, dt, n, ordinary)}[:1+i%2]
				partials[i] = make([]byte, n*size)
				vec.Partial(partials[i], srcs, dt, op)
				same(t, partials[i], b.reduce(n*size, srcs, Reduction{DType: dt, Op: op, ToPartial: true}, 0), size, "partial", op, dt)
			}
			want := make([]byte, n*size)
			vec.Merge(want, partials, dt, op)
			same(t, want, b.reduce(n*size, partials, Reduction{DType: dt, Op: op, FromPartials: true, ToPartial: true}, 0), size, "merge", op, dt)
			want = want[:n*dt.Size()]
			vec.Finish(want, partials, dt, op, 7)
			same(t, want, b.reduce(len(want), partials, Reduction{DType: dt, Op: op, FromPartials: true, Contributors: 7}, 0), dt.Size(), "finish", op, dt)
		}
	})
}

func TestGPUDeepestTree(t *testing.T) {
	b, rng := newBench(t), rand.New(rand.NewPCG(5, 6))
	deepest, widest := make([][]byte, vec.MaxRanks), make([][]byte, vec.MaxRanks)
	for step := vec.MaxRanks; step > 0; step /= 2 {
		deepest[vec.MaxRanks-step] = elements(rng, dtype.F32, 50, true)
	}
	for _, r := range rng.Perm(vec.MaxRanks)[:MaxSources] {
		widest[r] = elements(rng, dtype.F32, 50, true)
	}
	trees := [][][]byte{deepest, widest}
	for n := 14; n <= 34; n++ { // around the depth at which the specialised kernel ends
		full := make([][]byte, n)
		for r := range full {
			full[r] = elements(rng, dtype.F32, 50, true)
		}
		trees = append(trees, full)
	}
	for _, srcs := range trees {
		want := make([]byte, 200)
		vec.Reduce(want, srcs, dtype.F32, dtype.Sum, 1)
		same(t, want, b.reduce(200, srcs, Reduction{DType: dtype.F32, Op: dtype.Sum}, 0), 4)
	}
	tooMany := make([][]byte, MaxSources+1)
	for i := range tooMany {
		tooMany[i] = b.memory[:4]
	}
	require.ErrorContains(t, b.Reduce(b.memory[:4], tooMany, Reduction{DType: dtype.F32, Op: dtype.Sum}), "at most 256 sources")
}

// Every 16-bit value is reduced alone, with itself, and with two others. Read as bytes, the same data has every pair of FP8 values.
func TestGPUEverySmallFloat(t *testing.T) {
	b, rng := newBench(t), rand.New(rand.NewPCG(7, 8))
	all := every16()
	swapped := append(bytes.Clone(all[1:]), all[0])
	for _, dt := range []dtype.DType{dtype.BF16, dtype.F16, dtype.F8E4M3, dtype.F8E5M2} {
		want := make([]byte, len(all))
		for _, op := range []dtype.ReduceOp{dtype.Sum, dtype.Avg, dtype.Max, dtype.Min, dtype.Product} {
			for _, srcs := range [][][]byte{{all}, {all, all}, {all, swapped}, {shuffled16(rng), all, shuffled16(rng)}} {
				vec.Reduce(want, srcs, dt, op, len(srcs))
				same(t, want, b.reduce(len(all), srcs, Reduction{DType: dt, Op: op, Contributors: len(srcs)}, 0), dt.Size(), op, dt, len(srcs))
			}
		}
	}
}

func TestGPUScale(t *testing.T) {
	b, rng := newBench(t), rand.New(rand.NewPCG(9, 10))
	for _, dt := range dtype.All() {
		for _, factor := range []float64{0, 1.0 / 3, -1e-30, 7e4} {
			if dtype.Reducible(dt, dtype.PremulSum) != nil {
				continue
			}
			src := append(every16(), elements(rng, dt, 999, false)...)
			want := make([]byte, len(src))
			vec.Scale(want, src, dt, factor)
			b.used = 0
			there := b.put(src, 0)
			require.NoError(t, b.Scale(there, there, dt, factor))
			same(t, want, b.get(there), dt.Size(), dt, factor)
		}
	}
}

func side(b []byte, stride int) Side { return Side{gpu.Address(b), uint64(stride)} }

func TestGPUCastHasTheBitsOfTheCPU(t *testing.T) {
	b, rng := newBench(t), rand.New(rand.NewPCG(11, 12))
	type rows struct {
		dt     dtype.DType
		hidden int
		x      []byte
	}
	cases := []rows{{dtype.F32, 7168, elements(rng, dtype.F32, 3*7168, true)}, {dtype.F32, 131, elements(rng, dtype.F32, 40*131, false)}}
	for _, dt := range []dtype.DType{dtype.BF16, dtype.F16} {
		// In order each group has a scale of its own. With one element a group, every value is a largest magnitude.
		cases = append(cases, rows{dt, 4096, every16()}, rows{dt, 256, shuffled16(rng)}, rows{dt, 300, elements(rng, dt, 1500, true)})
	}
	var largest []byte
	for v := range 1 << 15 {
		largest = binary.LittleEndian.AppendUint16(largest, uint16(v))
		largest = append(binary.LittleEndian.AppendUint16(largest, uint16(rng.IntN(v+1))|0x8000), make([]byte, 252)...)
	}
	cases = append(cases, rows{dtype.BF16, 8192, largest})
	for i, c := range cases {
		for _, powerOfTwo := range []bool{false, true} {
			rowBytes, groups := c.hidden*c.dt.Size(), (c.hidden+127)/128
			tokens := len(c.x) / rowBytes
			want, wantScales := make([]byte, tokens*c.hidden), make([]float32, tokens*groups)
			for r := range tokens {
				vec.QuantizeFP8(want[r*c.hidden:][:c.hidden], wantScales[r*groups:][:groups], c.x[r*rowBytes:][:rowBytes], c.dt, powerOfTwo)
			}
			b.used = 0
			x := b.put(c.x, i%2*4)
			values, readValues := b.output(len(want), 0)
			scales, readScales := b.output(4*len(wantScales), 0)
			columns := []Column{{Src: side(x, rowBytes), Dst: side(values, c.hidden)}, {Dst: side(scales, 4*groups)}}
			require.NoError(t, b.CopyRows(columns, tokens, Cast{c.dt, c.hidden, powerOfTwo}, Copies{}))
			same(t, want, readValues(), 1, "values", c.dt, c.hidden, powerOfTwo)
			bits, _ := binary.Append(nil, binary.LittleEndian, wantScales)
			same(t, bits, readScales(), 4, "scales", c.dt, c.hidden, powerOfTwo)
		}
	}
}

func TestGPUMoveRows(t *testing.T) {
	b, rng := newBench(t), rand.New(rand.NewPCG(13, 14))
	const tokens, rows = 37, 90
	from := make([]int, rows)
	var moves Moves
	for i, to := range rng.Perm(rows) {
		from[to] = i * tokens / rows
		moves.Add(uint64(from[to]), uint64(to))
	}
	var columns []Column
	var checks []func()
	for i, size := range [MaxColumns]int{14336, 1, 3, 4, 15, 16, 17, 224, 4100, 48} {
		src := elements(rng, dtype.U8, tokens*size, true)
		dst, read := b.output(rows*size, i%2)
		columns = append(columns, Column{Src: side(b.put(src, i%3), size), Dst: side(dst, size), Bytes: uint64(size)})
		checks = append(checks, func() {
			var want []byte
			for _, token := range from {
				want = append(want, src[token*size:][:size]...)
			}
			same(t, want, read(), size, "rows of", size)
		})
	}
	require.NoError(t, b.MoveRows(columns, &moves, Copies{}, Numbers{}))
	for _, check := range checks {
		check()
	}
}

// The lists travel in the kernel's parameter up to some length, and are uploaded beyond it. Both must give the same rows, copies and numbers.
func TestGPUMoveRowsWithCopiesAndNumbers(t *testing.T) {
	b, rng := newBench(t), rand.New(rand.NewPCG(19, 20))
	const size, count = 48, 300
	most := (listBytes - 4*count) / 20
	pinned, err := b.lists.device.Pinned(5000)
	require.NoError(t, err)
	defer b.lists.device.FreePinned(pinned)
	for round, rows := range []int{0, 1, most, most + 1, 3 * most, 2} {
		b.used = 0
		src, want := elements(rng, dtype.U8, rows*size, true), make([]byte, rows*size)
		var moves Moves
		for from, to := range rng.Perm(rows) {
			moves.Add(uint64(from), uint64(to))
			copy(want[to*size:][:size], src[from*size:])
		}
		long, short, values := elements(rng, dtype.U8, len(pinned), true), elements(rng, dtype.U8, 4*round, true), make([]int32, count)
		for i := range values {
			values[i] = rng.Int32()
		}
		dst, read := b.output(len(want), 0)
		shortDst, readShort := b.output(len(short), 0)
		numbers, readNumbers := b.output(4*count, 0)
		columns := []Column{{Src: side(b.put(src, 0), size), Dst: side(dst, size), Bytes: size}}
		copies := Copies{{Dst: shortDst, Src: b.put(short, 0)}, {Dst: pinned, Src: b.put(long, round%2*4)}}
		require.NoError(t, b.MoveRows(columns, &moves, copies, Numbers{Dst: numbers, Values: values}))
		before := gputest.CallCounts()
		require.NoError(t, b.batch.Submit())
		require.True(t, rows > most || gputest.CallsSince(before).Copies == 0, "the lists of %d rows were uploaded", rows)
		same(t, want, read(), size, rows, "rows")
		same(t, short, readShort(), 1, rows, "the short copy")
		same(t, long, pinned, 1, rows, "the copy to the host")
		same(t, sliceBytes(values), readNumbers(), 4, rows, "numbers")
	}
}

func TestGPUMoveRowsIntoColumnMajorBlocks(t *testing.T) {
	b, rng := newBench(t), rand.New(rand.NewPCG(17, 18))
	const blocks, blockRows, columns = 3, 5, 300
	src, want := elements(rng, dtype.U8, blocks*blockRows*columns*4, true), make([]byte, blocks*blockRows*columns*4)
	var moves Moves
	for from, to := range rng.Perm(blocks * blockRows) {
		moves.Add(uint64(from), uint64(to))
		for c := range columns {
			copy(want[4*((to/blockRows*columns+c)*blockRows+to%blockRows):][:4], src[4*(from*columns+c):])
		}
	}
	dst, read := b.output(len(want), 0)
	column := Column{Src: side(b.put(src, 0), 4*columns), Dst: side(dst, 4*columns), Bytes: 4 * columns, BlockRows: blockRows}
	require.NoError(t, b.MoveRows([]Column{column}, &moves, Copies{}, Numbers{}))
	same(t, want, read(), 4, "scales")
}

func TestGPUWeightedSumHasTheBitsOfTheCPU(t *testing.T) {
	b, rng := newBench(t), rand.New(rand.NewPCG(15, 16))
	for _, dt := range []dtype.DType{dtype.F32, dtype.BF16, dtype.F16} {
		for round, rows := range [][][]byte{
			{every16(), shuffled16(rng), every16()},
			{elements(rng, dt, 2051, true), elements(rng, dt, 2051, true), elements(rng, dt, 2051, true), elements(rng, dt, 2051, true)},
		} {
			b.used = 0
			size, there := len(rows[0]), make([][]byte, len(rows))
			for i, row := range rows {
				there[i] = b.put(row, round*4)
			}
			tokens := []int{10, 27}[round] // the lists of the latter do not fit in the kernel's parameter
			want := make([]byte, tokens*size)
			var terms []vec.Term
			var ends []int32
			for token := range tokens {
				var here []vec.Term
				for k := range token {
					weight := []float32{1, rng.Float32(), float32(rng.NormFloat64()), 1e-38}[(token+k+3)%4]
					here, terms = append(here, vec.Term{Row: rows[k%len(rows)], Weight: weight}), append(terms, vec.Term{Row: there[k%len(rows)], Weight: weight})
				}
				vec.WeightedSum(want[token*size:][:size], here, dt, false)
				ends = append(ends, int32(len(terms)))
			}
			for i := 0; dt == dtype.F32 && i < len(want); i += 4 { // which NaN the CPU gives depends on the machine
				if f := math.Float32frombits(binary.LittleEndian.Uint32(want[i:])); f != f {
					binary.LittleEndian.PutUint32(want[i:], 0x7fc00000)
				}
			}
			dst, read := b.output(len(want), 0)
			require.NoError(t, b.WeightedSum(dst, terms, ends, dt, Weights{}))
			same(t, want, read(), dt.Size(), dt, round)

			table, index := make([]float32, len(terms)), make([]uint32, len(terms))
			for i, at := range rng.Perm(len(terms)) {
				table[at], index[i] = terms[i].Weight, uint32(at)
				if terms[i].Weight == 1 {
					table[at], index[i] = 0, Unweighted
				}
				terms[i].Weight = 0
			}
			dst, read = b.output(len(want), 0)
			require.NoError(t, b.WeightedSum(dst, terms, ends, dt, Weights{b.put(sliceBytes(table), 0), index}))
			same(t, want, read(), dt.Size(), dt, round, "with weights on the GPU")
		}
	}
}

var ptx = reducePTX + rowsPTX

// The assembler fuses only operations without a rounding mode, and flushes subnormal numbers only with .ftz.
func TestPTXRoundsExplicitly(t *testing.T) {
	arithmetic := regexp.MustCompile(`(?m)^\s*(\w+)((?:\.\w+)*)\.(f16|bf16|f32|f64)\s`).FindAllStringSubmatch(ptx, -1)
	seen := map[string]bool{}
	for _, m := range arithmetic {
		if op := m[1]; op != "mov" && op != "selp" && op != "ld" && op != "st" {
			seen[fmt.Sprint(op, m[2], ".", m[3])] = true
		}
	}
	require.Equal(t, map[string]bool{"add.rn.f32": true, "mul.rn.f32": true, "div.rn.f32": true, "add.rn.f64": true, "mul.rn.f64": true,
		"div.rn.f64": true}, seen)
	require.NotRegexp(t, `\bfma\b|\.ftz|\.approx|\.local|\b(bar|atom|membar|nanosleep)\.`, ptx)
	require.Contains(t, ptx, "\n.version 8.0\n.target sm_70\n", "the minimum driver and GPU in docs/reference/gpu.md depend on this")
}

func TestPTXLoads16Bytes(t *testing.T) {
	for _, name := range []string{"serry_sum_bf16", "serry_sum_f32", "serry_weighted_sum", "serry_copy_rows", "serry_move_rows"} {
		_, body, found := strings.Cut(ptx, ".entry "+name+"(")
		require.True(t, found, name)
		body, _, _ = strings.Cut(body, ".entry ")
		require.Regexp(t, `ld\.global\.v4\.[ub]32`, body, name)
		require.NotContains(t, body, "brx.idx", "%s branches on a format for each element", name)
	}
}
