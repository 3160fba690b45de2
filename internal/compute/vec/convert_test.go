package vec

import (
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/compute/vec/naive"
)

var le = binary.LittleEndian

// convertOne is Convert of one element.
func convertOne(d []byte, to dtype.DType, s []byte, from dtype.DType) {
	if from.Integer() {
		for i := copy(d, s); i < len(d) && from.String()[0] == 'i'; i++ {
			d[i] = byte(int8(s[len(s)-1]) >> 7)
		}
		return
	}
	var x float32
	if from == dtype.F64 {
		x = float32(math.Float64frombits(le.Uint64(s)))
	} else {
		x = naive.Float(s, from)
	}
	if x != x {
		x = math.Float32frombits(0x7fc00000)
	}
	if to == dtype.F64 {
		le.PutUint64(d, math.Float64bits(float64(x)))
	} else {
		naive.PutFloat(d, x, to)
	}
}

// hardFor is all values of a short type; or for each of these the tie above it, and the f32 on both sides of that.
func hardFor(from, to dtype.DType) []byte {
	b := make([]byte, 8<<10)
	fill(rand.New(rand.NewPCG(3, 4)), b, from, true)
	switch {
	case from.Size() <= 2:
		for i := range 1 << (8 * from.Size()) {
			b = le.AppendUint16(b, uint16(i))
		}
	case from == dtype.F32 && to.Size() <= 2:
		value := func(i int) float32 { return naive.Float([]byte{byte(i), byte(i >> 8)}, to) }
		for i := range 1 << (8 * to.Size()) {
			x, unit := value(i), value(i|1)-value(i&^1)
			tie := math.Float32bits(x + unit/2)
			for _, u := range []uint32{math.Float32bits(x), tie - 1, tie, tie + 1} {
				b = le.AppendUint32(b, u)
			}
		}
	}
	return b
}

func TestConvert(t *testing.T) {
	for wide, others := range map[dtype.DType][]dtype.DType{
		dtype.F32: {dtype.F64, dtype.BF16, dtype.F16, dtype.F8E4M3, dtype.F8E5M2},
		dtype.I64: {dtype.I8, dtype.U8, dtype.I16, dtype.U16, dtype.I32, dtype.U32},
	} {
		for _, dt := range others {
			oneConversion(t, dt, wide)
			oneConversion(t, wide, dt)
		}
	}
}

func oneConversion(t *testing.T, from, to dtype.DType) {
	src, in, out, what := hardFor(from, to), from.Size(), to.Size(), fmt.Sprint(from, " to ", to)
	count := len(src) / in
	want := make([]byte, count*out)
	for i := range count {
		convertOne(want[i*out:][:out], to, src[i*in:][:in], from)
	}
	for _, n := range []int{0, 1, 15, 17, 33, 63, 64, 65, 127, 513, 1023, count} {
		got := buffer(n*out+64, 1)
		require.Zero(t, testing.AllocsPerRun(1, func() { Convert(got[:n*out], to, src[:n*in], from) }), what)
		mustEqual(t, want[:n*out], got[:n*out], to, what)
		require.Equal(t, make([]byte, 64), got[n*out:], "%s: written outside", what)
	}
	twin, got := *conversions[from][to], make([]byte, len(want))
	twin.asm = 0
	twin.reduce(got, [][]byte{src}, 1)
	mustEqual(t, want, got, to, what+" in Go")
}

// TestF8 pins the formats by numbers of their specification.
func TestF8(t *testing.T) {
	var src []byte
	for _, x := range []float64{1, -448, 57344, 0x1p-9, 0x1p-16, 61440, math.Inf(-1), math.NaN()} {
		src = le.AppendUint32(src, math.Float32bits(float32(x)))
	}
	got := make([]byte, 8)
	Convert(got, dtype.F8E4M3, src, dtype.F32)
	require.Equal(t, []byte{0x38, 0xfe, 0x7e, 0x01, 0x00, 0x7e, 0xfe, 0x7f}, got)
	Convert(got, dtype.F8E5M2, src, dtype.F32)
	require.Equal(t, []byte{0x3c, 0xdf, 0x7b, 0x18, 0x01, 0x7c, 0xfc, 0x7e}, got)
}

func TestAddScaled(t *testing.T) {
	rng := rand.New(rand.NewPCG(5, 6))
	for _, dt := range []dtype.DType{dtype.F32, dtype.BF16} {
		for i, n := range []int{0, 1, 15, 16, 17, 33, 100, 1025, 2049, 5000} {
			acc, src, want, factor := buffer(4*n, 0), buffer(n*dt.Size(), 1), buffer(4*n, 0), rng.Float32()
			fill(rng, acc, dtype.F32, i%2 == 1)
			fill(rng, src, dt, i%2 == 1)
			for j := range n {
				naive.PutFloat(want[4*j:], naive.Float(acc[4*j:], dtype.F32)+float32(factor*naive.Float(src[j*dt.Size():], dt)), dtype.F32)
			}
			AddScaled(acc, src, dt, factor)
			canonicalizeNaNs(dtype.F32, acc)
			canonicalizeNaNs(dtype.F32, want)
			mustEqual(t, want, acc, dtype.F32, fmt.Sprint(n, " of ", dt))
		}
	}
}
