package ledger

import "math/bits"

// Filter is a Bloom filter of key hashes. The nil filter contains everything.
type Filter []byte

const (
	// At this many bits per key, the false-positive rate is about one in a million. Each put of a false positive costs a tombstone.
	bitsPerKey     = 32
	minFilterBytes = 4 << 10
	probes         = 11 // part of the stored format
)

// NewFilter returns an empty filter that is sized for the given number of keys.
func NewFilter(keys int) Filter { return make(Filter, keys*bitsPerKey/8+minFilterBytes) }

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
