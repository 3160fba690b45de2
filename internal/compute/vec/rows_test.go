package vec

import (
	"encoding/binary"
	"math"
	"math/rand/v2"
	"sort"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/dtype"
)

var rowTypes = []dtype.DType{dtype.F32, dtype.BF16, dtype.F16}

func appendAs(b []byte, dt dtype.DType, v float32) []byte {
	switch {
	case dt == dtype.BF16:
		return binary.LittleEndian.AppendUint16(b, dtype.ToBF16(v))
	case dt == dtype.F16:
		return binary.LittleEndian.AppendUint16(b, dtype.ToF16(v))
	case v != v:
		return binary.LittleEndian.AppendUint32(b, 0x7fc00000)
	}
	return binary.LittleEndian.AppendUint32(b, math.Float32bits(v))
}

func elementOf(b []byte, dt dtype.DType, i int) float32 {
	switch dt {
	case dtype.BF16:
		return dtype.FromBF16(binary.LittleEndian.Uint16(b[2*i:]))
	case dtype.F16:
		return dtype.FromF16(binary.LittleEndian.Uint16(b[2*i:]))
	}
	return math.Float32frombits(binary.LittleEndian.Uint32(b[4*i:]))
}

func TestWeightedSumMatchesALoop(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	special := []float32{0, float32(math.Copysign(0, -1)), float32(math.Inf(1)), float32(math.NaN()), 1e-40, 6e4}
	for _, dt := range rowTypes {
		for _, n := range []int{1, 31, 64, 300, 1024, 9001} {
			for _, k := range []int{0, 1, 3, 8, 40} {
				terms := make([]Term, k)
				for j := range terms {
					row := make([]byte, j%2) // odd ones are not aligned
					for range n {
						v := float32(r.NormFloat64())
						if r.IntN(100) == 0 {
							v = special[r.IntN(len(special))]
						}
						row = appendAs(row, dt, v)
					}
					terms[j] = Term{Row: row[j%2:], Weight: r.Float32() - 0.25}
				}
				var want []byte
				for i := range n {
					sum := float32(0)
					for _, term := range terms {
						sum += float32(term.Weight * elementOf(term.Row, dt, i))
					}
					want = appendAs(want, dt, sum)
				}
				for _, stream := range []bool{false, true} {
					got := make([]byte, len(want))
					got[0] = 0xff
					WeightedSum(got, terms, dt, stream)
					canonicalizeNaNs(dt, got[:len(got)*(dt.Size()/4)])
					require.Equal(t, want, got, "%v, %d elements, %d terms", dt, n, k)
				}
			}
		}
	}
}

// nearestE4M3 searches the values of the codes; it shares nothing with the rounding under test.
func nearestE4M3(v float32) byte {
	if v != v {
		return 0x7f
	}
	a := math.Abs(float64(v))
	best := sort.Search(0x7e, func(c int) bool {
		middle := (float64(e4m3[c]) + float64(e4m3[c+1])) / 2
		return a < middle || a == middle && c%2 == 0
	})
	return byte(best) | byte(math.Float32bits(v)>>24&0x80)
}

func checkFP8(t *testing.T, src []byte, dt dtype.DType, powerOfTwo bool) {
	t.Helper()
	n := len(src) / dt.Size()
	got, scales := make([]byte, n), make([]float32, (n+127)/128)
	QuantizeFP8(got, scales, src, dt, powerOfTwo)
	for g, scale := range scales {
		amax := float32(1e-4)
		for i := 128 * g; i < min(n, 128*g+128); i++ {
			amax = max(amax, float32(math.Abs(float64(elementOf(src, dt, i)))))
		}
		want, factor := amax/448, 448/amax
		if powerOfTwo {
			want = float32(math.Exp2(math.Ceil(math.Log2(float64(want)))))
			factor = 1 / want
		}
		if scale != want && (scale == scale || want == want) {
			t.Fatalf("%v, group %d: scale %v, want %v", dt, g, scale, want)
		}
		for i := 128 * g; i < min(n, 128*g+128); i++ {
			if v := elementOf(src, dt, i); got[i] != nearestE4M3(v*factor) {
				t.Fatalf("%v: %v in a group with amax %v becomes %#x, want %#x", dt, v, amax, got[i], nearestE4M3(v*factor))
			}
		}
	}
}

// Every bf16 and f16 bit pattern is cast among its neighbours and among random others, NaN and infinities included.
func TestQuantizeFP8(t *testing.T) {
	r := rand.New(rand.NewPCG(3, 4))
	var ordered, mixed []byte
	for i, j := range r.Perm(1 << 12) {
		for k := range 16 {
			ordered = binary.LittleEndian.AppendUint16(ordered, uint16(16*i+k))
			mixed = binary.LittleEndian.AppendUint16(mixed, uint16(0x3000+j+r.IntN(2)<<15-k<<6))
		}
	}
	for _, powerOfTwo := range []bool{false, true} {
		for _, dt := range rowTypes {
			checkFP8(t, ordered, dt, powerOfTwo)
			checkFP8(t, mixed[:len(mixed)/8-12], dt, powerOfTwo)
		}
	}
}

func BenchmarkQuantizeFP8(b *testing.B) {
	var src []byte
	for i := range 128 * 7168 {
		src = appendAs(src, dtype.BF16, float32(math.Sin(float64(i))))
	}
	dst, scales := make([]byte, len(src)/2), make([]float32, len(src)/256)
	b.SetBytes(int64(len(src)))
	for b.Loop() {
		QuantizeFP8(dst, scales, src, dtype.BF16, false)
	}
}
