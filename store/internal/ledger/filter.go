package ledger

import "math/bits"

// Filter is a Bloom filter of key hashes. The nil filter contains everything.
type Filter []byte

const (
	bitsPerKey = 16
	probes     = 11
)

// NewFilter returns an empty filter for so many keys.
func NewFilter(keys int) Filter { return make(Filter, keys*bitsPerKey/8+8) }

func (f Filter) bit(hash uint64, probe int) (index uint64, mask byte) {
	at, _ := bits.Mul64(hash+uint64(probe)*bits.RotateLeft64(hash, 32), uint64(len(f))*8)
	return at / 8, 1 << (at % 8)
}

// Add adds a hash.
func (f Filter) Add(hash uint64) {
	for probe := range probes {
		i, mask := f.bit(hash, probe)
		f[i] |= mask
	}
}

func (f Filter) contains(hash uint64) bool {
	for probe := 0; f != nil && probe < probes; probe++ {
		if i, mask := f.bit(hash, probe); f[i]&mask == 0 {
			return false
		}
	}
	return true
}
