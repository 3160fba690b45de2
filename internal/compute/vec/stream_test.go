package vec

import (
	"bytes"
	"crypto/rand"
	"testing"
)

func TestStream(t *testing.T) {
	src := make([]byte, 3*copyPiece)
	rand.Read(src)
	for _, n := range []int{0, 1, 255, 256, 257, 1000, copyPiece, 2*copyPiece + 191} {
		for off := range 65 {
			got, want := make([]byte, n+256), make([]byte, n+256)
			Stream(got[off:off+n], src[3:3+n])
			copy(want[off:], src[3:3+n])
			if !bytes.Equal(got, want) {
				t.Fatalf("%d bytes at %d differ", n, off)
			}
		}
	}
}
