//go:build !noasm

package vec

import "testing"

// TestAssemblyIsTheGoCode takes every value of 16 bits, with others that are hard, through both.
func TestAssemblyIsTheGoCode(t *testing.T) {
	if !useAsm {
		t.Skip("this machine has no AVX2")
	}
	t.Run("AVX2 or AVX-512", assemblyIsTheGoCode)
	if useAVX512 {
		defer func() { useAVX512 = true }()
		useAVX512 = false
		t.Run("AVX2", assemblyIsTheGoCode)
	}
}
