package wire

import (
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"testing"
)

func noise(n int) []byte {
	b := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{}).Read(b)
	return b
}

func library(crc uint32, b []byte) uint32 { return crc32.Update(crc, castagnoli, b) }

func TestUpdateIsCRC32C(t *testing.T) {
	all, r := noise(2*MaxPayload), rand.New(rand.NewPCG(1, 2))
	for n := 0; n <= MaxPayload; n += 4096 {
		for _, n := range []int{max(n-1, 0), n, n + 1} {
			crc, b := r.Uint32(), all[r.IntN(4096):][:n]
			if got, want := update(crc, b), library(crc, b); got != want {
				t.Fatalf("%d bytes: %08x, want %08x", n, got, want)
			}
		}
	}
}

func BenchmarkUpdate(b *testing.B) {
	all := noise(128 << 20)
	for _, span := range []int{MaxPayload, len(all)} {
		for name, f := range map[string]func(uint32, []byte) uint32{"ours": update, "library": library} {
			b.Run(fmt.Sprintf("%s/%dKiB", name, span>>10), func(b *testing.B) {
				b.SetBytes(MaxPayload)
				for at := 0; b.Loop(); at = (at + MaxPayload) % span {
					f(0, all[at:at+MaxPayload])
				}
			})
		}
	}
}
