package kernel

import (
	"encoding/binary"
	"fmt"
	"math"
	"math/big"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
)

// eachInstructionSet runs the test with every instruction set that this processor has.
func eachInstructionSet(t *testing.T, test func(*testing.T)) {
	defer func() { active = detect() }()
	for active = pureGo; active <= detect(); active++ {
		t.Run(InstructionSet(), test)
	}
}

// sameBits fails unless the values have the same bits, or both are NaN.
func sameBits(t *testing.T, want, got []float32) {
	t.Helper()
	require.Len(t, got, len(want))
	for i, w := range want {
		if g := got[i]; math.Float32bits(w) != math.Float32bits(g) && (w == w || g == g) {
			t.Fatalf("value %d of %d: want %x, got %x", i, len(want), w, g)
		}
	}
}

// randomValues returns values of both signs and of very different sizes.
func randomValues(rng *rand.Rand, n int) []float32 {
	v := make([]float32, n)
	for i := range v {
		v[i] = float32(math.Ldexp(rng.Float64()-0.5, rng.IntN(16)-8))
	}
	return v
}

// pack returns the matrix of w [out][in] and whether it is finite. For BF16 it cuts w to that precision.
func pack(t testing.TB, f Format, w []float32, out, in int) (m Matrix, finite bool) {
	arena, err := NewArena(MatrixBytes(f, out, in))
	require.NoError(t, err)
	m, finite = arena.NewMatrix(f, out, in), true
	for p := range panels(out) {
		rows := w[p*Panel*in : min((p+1)*Panel, out)*in]
		if f != BF16 {
			padded := make([]float32, Panel*in)
			copy(padded, rows)
			finite = m.PackFloat32(p, padded) && finite
			continue
		}
		raw := make([]byte, 2*Panel*in)
		for i, v := range rows {
			rows[i] = highHalf(v)
			binary.LittleEndian.PutUint16(raw[2*i:], uint16(math.Float32bits(v)>>16))
		}
		finite = m.PackBF16(p, raw) && finite
	}
	return m, finite
}

// naiveMul is the definition of Mul. It computes each row by itself.
func naiveMul(f Format, x, w []float32, out, in int) []float32 {
	y := make([]float32, len(x)/in*out)
	for i := range y {
		for k, v := range x[i/out*in:][:in] {
			if f == F32Unfused {
				y[i] += float32(v * w[i%out*in+k])
			} else {
				y[i] = fma(v, w[i%out*in+k], y[i])
			}
		}
	}
	return y
}

func TestMulIsTheNaiveSum(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	type shape struct{ rows, out, in int }
	shapes := []shape{{7, 33, 256}, {2*blockRows + 1, 40, 8}, {3, 290, 1024}}
	for rows := range 27 {
		shapes = append(shapes, shape{rows, 1 + rng.IntN(100), 4 * (1 + rng.IntN(9))})
	}
	for _, f := range []Format{BF16, F32, F32Unfused} {
		var checks []func(*testing.T)
		for _, s := range shapes {
			w, x := randomValues(rng, s.out*s.in), randomValues(rng, s.rows*s.in)
			m, finite := pack(t, f, w, s.out, s.in)
			require.True(t, finite)
			row := make([]float32, s.in)
			for o := range s.out {
				m.Row(row, o)
				sameBits(t, w[o*s.in:][:s.in], row)
			}
			want := naiveMul(f, x, w, s.out, s.in)
			checks = append(checks, func(t *testing.T) {
				for _, threads := range []int{1, 3} {
					got := randomValues(rng, len(want))
					new(Multiplier).Mul(got, x, &m, threads)
					sameBits(t, want, got)
				}
			})
		}
		eachInstructionSet(t, func(t *testing.T) {
			for _, check := range checks {
				check(t)
			}
		})
	}
}

func TestContinuedProductEqualsOneProduct(t *testing.T) {
	const k = 12
	eachInstructionSet(t, func(t *testing.T) {
		rng := rand.New(rand.NewPCG(7, 8))
		for _, f := range []Format{BF16, F32, F32Unfused} {
			for rows := 1; rows <= 13; rows++ {
				w, x := randomValues(rng, Panel*k), randomValues(rng, rows*k)
				m, _ := pack(t, f, w, Panel, k)
				got := make([]float32, rows*Panel)
				for _, part := range [][2]int{{0, 2}, {2, 3}, {5, 1}, {6, 6}} {
					p := Product{
						Format: f, Rows: rows, K: part[1], Continue: part[0] > 0,
						Y: got, X: x[part[0]:], W: m.w[weightOffset(part[0], f.words(), m.odd()):], YStride: Panel, XStride: k, WStride: f.words(), WOdd: m.odd(),
					}
					p.Run()
				}
				sameBits(t, naiveMul(f, x, w, Panel, k), got)
			}
		}
	})
}

func TestPackFindsValuesThatAreNotFinite(t *testing.T) {
	for _, f := range []Format{BF16, F32} {
		for at := range Panel * 4 {
			for _, v := range []float64{math.Inf(-1), math.NaN(), math.MaxFloat32} {
				w := make([]float32, Panel*4)
				w[at] = float32(v)
				_, finite := pack(t, f, w, Panel, 4)
				require.Equal(t, v == math.MaxFloat32, finite, "%v at %d", v, at)
			}
		}
	}
}

func TestMatrixInAMappedArena(t *testing.T) {
	const out, in = 2048, 1024
	w := make([]float32, out*in)
	w[0], w[len(w)-1] = 3, 5
	m, _ := pack(t, F32, w, out, in)
	m.FlipBit()
	x, y := make([]float32, in), make([]float32, out)
	x[0], x[in-1] = 1, 2
	new(Multiplier).Mul(y, x, &m, 2)
	require.Equal(t, []float32{6, 0, 10}, []float32{y[0], y[1], y[out-1]})
}

// TestFMARoundsOnce compares with exact arithmetic, also where rounding to float64 first gives the wrong result.
func TestFMARoundsOnce(t *testing.T) {
	rng := rand.New(rand.NewPCG(9, 10))
	exact := func(v float32) *big.Float { return big.NewFloat(float64(v)).SetPrec(600) }
	twiceWrong := 0
	for i := range 20000 {
		v := randomValues(rng, 3)
		a, b, c := v[0], v[1], v[2]
		if i%2 == 0 { // a*b is just below half a unit in the last place of c, which may be subnormal
			c = math.Float32frombits(rng.Uint32() & 0x83ff_ffff >> (i % 8 / 6 * 9))
			ulp := float64(math.Float32frombits(math.Float32bits(c)+1)) - float64(c)
			small := float32(1+rng.IntN(100)) / (1 << 23)
			a, b = (1+small)*0x1p-60, (1-small)*float32(ulp*0x1p59)*float32(1-2*rng.IntN(2))
		}
		sum := exact(a)
		want, _ := sum.Add(sum.Mul(sum, exact(b)), exact(c)).Float32()
		sameBits(t, []float32{want}, []float32{fma(a, b, c)})
		if float32(float64(a)*float64(b)+float64(c)) != want {
			twiceWrong++
		}
	}
	require.Greater(t, twiceWrong, 1000, "the hard cases should have been hit")
}

// BenchmarkMul reads a matrix that is larger than the caches.
func BenchmarkMul(b *testing.B) {
	const out, in = 128 << 10, 1024
	arena, err := NewArena(MatrixBytes(BF16, out, in))
	require.NoError(b, err)
	m := arena.NewMatrix(BF16, out, in)
	for i := range m.w {
		m.w[i] = math.Float32frombits(0x3c013c01)
	}
	for _, rows := range []int{1, 4, 8, 16, 32, 96} {
		b.Run(fmt.Sprint("rows=", rows), func(b *testing.B) {
			var u Multiplier
			x, y := randomValues(rand.New(rand.NewPCG(1, 1)), rows*in), make([]float32, rows*out)
			b.SetBytes(2 * out * in)
			for b.Loop() {
				u.Mul(y, x, &m, 1)
			}
			b.ReportMetric(2*float64(rows*b.N)*out*in/1e9/b.Elapsed().Seconds(), "GFLOP/s")
		})
	}
}
