//go:build amd64 && !noasm

package wire

import "testing"

func TestNarrowerKernelsAreCRC32C(t *testing.T) {
	defer func(widest int) { vectorBytes = widest }(vectorBytes)
	for vectorBytes > 0 {
		vectorBytes -= 16
		TestUpdateIsCRC32C(t)
		TestStreamCopiesAndSums(t)
	}
}
