package collectives

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/dtype"
)

// TestBadReduction checks that invalid reductions are rejected locally.
func TestBadReduction(t *testing.T) {
	for want, c := range map[string]Call{
		"bor of f32: ":          {DType: dtype.F32, Reduce: dtype.BOr},
		"bor of f8e5m2: ":       {DType: dtype.F8E5M2, Reduce: dtype.BOr},
		"unknown reduction":     {DType: dtype.F32},
		"the factor is not fin": {DType: dtype.BF16, Reduce: dtype.PremulSum, Factor: math.Inf(1)},
	} {
		c.Kind = AllReduce
		var bad *ErrBadCall
		require.ErrorAs(t, c.check(2, 0), &bad)
		require.ErrorContains(t, bad, want)
	}
	ok := Call{Kind: AllReduce, DType: dtype.BF16, Reduce: dtype.PremulSum, Factor: -0.5}
	require.NoError(t, ok.check(2, 0))
}
