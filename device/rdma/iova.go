package rdma

import (
	"math/bits"
	"os"
	"sync/atomic"
)

// addressSpace allocates the I/O virtual addresses by which requests refer to registered memory. Adapters reuse keys, so no address is ever
// reused: a request with a stale key then falls outside the registration that has that key now.
type addressSpace struct{ used atomic.Uint64 }

const (
	firstAddress = 1 << 48 // above virtual addresses, so that confusing the two fails at once
	addressBytes = 1<<63 - firstAddress
)

// reserve returns an address for length bytes at a virtual address, or false if the space is used up. The two addresses agree
// in their low bits, which the kernel requires within a page, and which lets the adapter map huge pages as such.
func (s *addressSpace) reserve(virtual, length uint64) (uint64, bool) {
	align := min(max(uint64(1)<<bits.Len64(length)>>1, uint64(os.Getpagesize())), 1<<30)
	for {
		used := s.used.Load()
		start := (used+align-1)&^(align-1) + virtual&(align-1)
		if start+length > addressBytes {
			return 0, false
		}
		if s.used.CompareAndSwap(used, start+length) {
			return firstAddress + start, true
		}
	}
}
