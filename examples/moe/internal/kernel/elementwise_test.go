package kernel

import (
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestExp32(t *testing.T) {
	wrong := 0
	for i := range 200_000 {
		x := float32(i) * -0.0006
		want := float32(math.Exp(float64(x)))
		if got := exp32(x); got != want {
			wrong++
			require.InEpsilon(t, want, got, 1.3e-7, "exp(%v)", x)
		}
	}
	require.Less(t, wrong, 5, "nearly all should be rounded correctly")
	require.Equal(t, float32(1), exp32(0))
	require.Equal(t, float32(math.E), exp32(1))
	require.Equal(t, float32(math.Exp(88)), exp32(88))
	require.Equal(t, float32(0), exp32(float32(math.Inf(-1))))
	require.True(t, math.IsInf(float64(exp32(100)), 1))
	require.True(t, math.IsNaN(float64(exp32(float32(math.NaN())))))
}

func TestRMSAndRope(t *testing.T) {
	x := []float32{3, -4, 0, 0}
	y := make([]float32, 4)
	RMSNorm(y, x, []float32{1, 2, 1, 1}, 0)
	require.InDeltaSlice(t, []float32{1.2, -3.2, 0, 0}, y, 1e-6)

	Rope(x, []float32{0, 1}, []float32{1, 0}) // a quarter turn of the first pair
	require.Equal(t, []float32{0, -4, 3, 0}, x)
}

func TestVectorExpEqualsExp32(t *testing.T) {
	inf := float32(math.Inf(1))
	x := []float32{0, inf, -inf, inf - inf, -104, -103.97, -103.98, -104.01, 88.72, 88.73, 89, 89.01, -87.4, 1e-45}
	for bits := uint64(0); bits < 1<<32; bits += 40009 {
		x = append(x, math.Float32frombits(uint32(bits)), float32(bits)*(200.0/(1<<32))-108)
	}
	want := make([]float32, len(x))
	for i, v := range x {
		want[i] = exp32(v)
	}
	eachInstructionSet(t, func(t *testing.T) {
		got := make([]float32, len(x))
		exp(got, x, 1, 0)
		sameBits(t, want, got)
	})
}

func TestElementwiseEqualsItsDefinition(t *testing.T) {
	eachInstructionSet(t, func(t *testing.T) {
		rng := rand.New(rand.NewPCG(3, 4))
		for n := 1; n < 140; n++ {
			x, other := randomValues(rng, n), randomValues(rng, n)
			want, got := make([]float32, n), slices.Clone(x)

			Softmax(got, 0.3)
			top := float32(slices.Max(x) * 0.3)
			for i, v := range x {
				want[i] = exp32(float32(v*0.3) - top)
			}
			sameBits(t, want, got)

			SwiGLU(got, x, other)
			for i, v := range x {
				want[i] = v / (1 + exp32(-v)) * other[i]
			}
			sameBits(t, want, got)

			RMSNorm(got, x, other, 1e-6)
			var squares float64
			for _, v := range x {
				squares += float64(v) * float64(v)
			}
			for i, v := range x {
				want[i] = v * float32(1/math.Sqrt(squares/float64(n)+1e-6)) * other[i]
			}
			sameBits(t, want, got)
		}
	})
}

func TestSumRowsAddsInOrder(t *testing.T) {
	x := randomValues(rand.New(rand.NewPCG(5, 6)), 9*50)
	for rows := range 10 {
		want, got := make([]float32, rows), make([]float32, rows)
		for r := range want {
			for _, v := range x[r*50:][:47] {
				want[r] += v
			}
		}
		SumRows(got, x, 50, 47)
		sameBits(t, want, got)
	}
}

func TestRotaryAnglesMatchPackageMath(t *testing.T) {
	for i, f := range RopeFrequencies(1.5e6, 32) {
		require.InEpsilon(t, math.Pow(1.5e6, -float64(i)/32), f, 1e-14)
		for pos := 0.0; pos < 1<<24; pos = math.Floor(pos*1.3) + 1 {
			sin, cos := SinCos(pos * f)
			require.InDelta(t, math.Sin(pos*f), sin, 4e-8)
			require.InDelta(t, math.Cos(pos*f), cos, 4e-8)
		}
	}
}

func BenchmarkSwiGLU(b *testing.B) {
	rng := rand.New(rand.NewPCG(1, 1))
	y, gate, up := make([]float32, 512), randomValues(rng, 512), randomValues(rng, 512)
	for b.Loop() {
		SwiGLU(y, gate, up)
	}
}
