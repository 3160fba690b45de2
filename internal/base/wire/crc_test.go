package wire

import (
	"bytes"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"testing"
)

func library(crc uint32, b []byte) uint32 { return crc32.Update(crc, castagnoli, b) }

func noise(n int) []byte {
	b := make([]byte, n)
	rand.NewChaCha8([32]byte{}).Read(b)
	return b
}

func TestUpdateIsCRC32C(t *testing.T) {
	b, crc := noise(MaxPayload+64), uint32(0)
	for n := MaxPayload; n >= 0; n -= 1 + n/5000*101 {
		part := b[n%61:][:n]
		got := update(crc, part)
		crc = library(crc, part)
		if got != crc {
			t.Fatalf("%d bytes: %08x, want %08x", n, got, crc)
		}
	}
}

func TestStreamCopiesAndSums(t *testing.T) {
	b, crc := noise(MaxPayload+64), uint32(0)
	for n := MaxPayload; n >= 0; n -= 1 + n/20 {
		src, at := b[n%61:][:n], n%67
		got, want := make([]byte, n+200), make([]byte, n+200)
		copy(want[at:], src)
		sum := Stream(crc, got[at:][:n], src)
		crc = library(crc, src)
		if sum != crc || !bytes.Equal(got, want) {
			t.Fatalf("%d bytes: the copy differs, or %08x is not %08x", n, sum, crc)
		}
	}
}

// BenchmarkUpdate goes round memory that fits a near cache, the last one, and none.
func BenchmarkUpdate(b *testing.B) {
	all := noise(256 << 20)
	for _, c := range []struct{ n, of int }{{2048, 2048}, {MaxPayload, MaxPayload}, {MaxPayload, 4 << 20}, {MaxPayload, len(all)}} {
		for name, f := range map[string]func(uint32, []byte) uint32{"library": library, "ours": update} {
			b.Run(fmt.Sprintf("%dof%d/%s", c.n, c.of, name), func(b *testing.B) {
				b.SetBytes(int64(c.n))
				for at := 0; b.Loop(); at = (at + c.n) & (c.of - 1) {
					f(0, all[at:at+c.n])
				}
			})
		}
	}
}
