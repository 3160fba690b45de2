package dtype

import (
	"fmt"
	"math"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTypes(t *testing.T) {
	sizes := map[DType]int{F32: 4, BF16: 2, F16: 2, F64: 8, F8E4M3: 1, F8E5M2: 1, C64: 8, C128: 16, I32: 4, I64: 8, U8: 1, I8: 1, I16: 2, U16: 2,
		U32: 4, U64: 8, Bool: 1}
	require.Len(t, All(), len(sizes))
	names := map[string]bool{}
	for d, size := range sizes {
		require.True(t, d.Valid())
		require.Equal(t, size, d.Size(), d)
		names[d.String()] = true
	}
	require.Len(t, names, len(sizes))
	for _, d := range []DType{0, 9, 15, 25, 255} {
		require.False(t, d.Valid())
		require.Zero(t, d.Size())
		require.Contains(t, d.String(), "dtype(")
	}
	require.Equal(t, "bf16", BF16.String())
}

// TestNumbersStay pins what travels between versions.
func TestNumbersStay(t *testing.T) {
	require.Equal(t, []DType{F32, BF16, F16, F64, F8E4M3, F8E5M2, C64, C128, I32, I64, U8, I8, I16, U16, U32, U64, Bool}, All())
	require.Equal(t, []DType{1, 2, 3, 4, 5, 6, 7, 8, 16, 17, 18, 19, 20, 21, 22, 23, 24}, All())
	require.Equal(t, []ReduceOp{Sum, Avg, Max, Min, Product, BAnd, BOr, BXor, PremulSum}, Ops())
	require.Equal(t, []ReduceOp{1, 2, 3, 4, 5, 6, 7, 8, 9}, Ops())
}

func TestOps(t *testing.T) {
	require.False(t, ReduceOp(0).Valid())
	require.False(t, ReduceOp(10).Valid())
	require.Equal(t, "reduceop(10)", ReduceOp(10).String())
	names := ""
	for _, o := range Ops() {
		names += o.String() + " "
	}
	require.Equal(t, "sum avg max min product band bor bxor premul_sum ", names)
}

// TestReducible is the table of what can be reduced.
func TestReducible(t *testing.T) {
	const real, whole = "sum avg max min product premul_sum ", "sum avg max min product band bor bxor "
	want := map[DType]string{F32: real, BF16: real, F16: real, F64: real, F8E4M3: real, F8E5M2: real, C64: "sum avg premul_sum ", C128: "sum avg premul_sum ",
		I32: whole, I64: whole, U8: whole, I8: whole, I16: whole, U16: whole, U32: whole, U64: whole, Bool: "sum max min product band bor bxor "}
	for _, d := range All() {
		got := ""
		for _, o := range Ops() {
			err := Reducible(d, o)
			if err == nil {
				got += o.String() + " "
				continue
			}
			require.ErrorContains(t, err, fmt.Sprintf("%v of %v: ", o, d))
		}
		require.Equal(t, want[d], got, d)
	}
	require.EqualError(t, Reducible(F32, 0), "reduceop(0) of f32: unknown reduction")
	require.EqualError(t, Reducible(9, Sum), "sum of dtype(9): unknown dtype")
	require.EqualError(t, Reducible(F8E5M2, BOr), "bor of f8e5m2: only integers and bool have bitwise reductions")
}

func TestFactor(t *testing.T) {
	for _, f := range []float64{0, -1, 0.1, 1e-300, 3e38} {
		require.NoError(t, Factor(F32, f))
	}
	require.NoError(t, Factor(C128, 1e300))
	require.EqualError(t, Factor(BF16, 1e300), "premul_sum of bf16: the factor is not finite in f32")
	require.EqualError(t, Factor(F64, math.Inf(-1)), "premul_sum of f64: the factor is not finite in f64")
	require.Error(t, Factor(F16, math.NaN()))
}
