//go:build !noasm

package vec

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/dtype"
)

// TestAssemblyIsTheGoCode takes every value of 16 bits, with others that are hard, through both.
func TestAssemblyIsTheGoCode(t *testing.T) {
	for _, dt := range []dtype.DType{dtype.F32, dtype.BF16, dtype.F16, dtype.F8E4M3} {
		p := planOf(dt, dtype.Sum)
		require.NotContains(t, []kernel{p.asm, p.partial.asm, p.merge.asm, p.finish.asm}, kernel(0), "%v has no NEON code", dt)
	}
	assemblyIsTheGoCode(t)
}
