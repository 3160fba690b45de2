package mooncake

import (
	"cmp"
	"fmt"
	"slices"
	"sort"

	"github.com/serry-project/serry/device"
)

// buffer is a registered range of one process.
type buffer struct {
	addr, size uint64
	key        device.Key // its key in package transfer

	// These two are set only for buffers of this process.
	served device.Key // its key in registry.served, which Mooncake peers access
	serial uint64     // the order of registration
}

// layout holds buffers that do not overlap, by ascending address.
type layout []buffer

func (l layout) sort() {
	slices.SortFunc(l, func(a, b buffer) int { return cmp.Compare(a.addr, b.addr) })
}

// at returns the buffer that contains an address, or nil.
func (l layout) at(addr uint64) *buffer {
	if i := sort.Search(len(l), func(i int) bool { return l[i].addr > addr }) - 1; i >= 0 && addr-l[i].addr < l[i].size {
		return &l[i]
	}
	return nil
}

// find returns the buffer that contains a whole range. The error wraps ErrNotRegistered.
func (l layout) find(addr, size uint64) (*buffer, error) {
	b := l.at(addr)
	switch {
	case b == nil:
		return nil, fmt.Errorf("%d bytes at %#x: %w", size, addr, ErrNotRegistered)
	case size > b.size-(addr-b.addr):
		return nil, fmt.Errorf("%d bytes at %#x: %w beyond the buffer of %d bytes at %#x", size, addr, ErrNotRegistered, b.size, b.addr)
	}
	return b, nil
}

// touches reports whether one of the ranges overlaps a buffer.
func (l layout) touches(addrs, sizes []uint64) bool {
	for n, addr := range addrs {
		i := sort.Search(len(l), func(i int) bool { return l[i].addr+l[i].size > addr })
		if i < len(l) && sizes[n] > 0 && l[i].addr < addr+sizes[n] {
			return true
		}
	}
	return false
}

// merge returns a new layout with the buffers of both. The error wraps ErrOverlap.
func (l layout) merge(added layout) (layout, error) {
	all := make(layout, 0, len(l)+len(added))
	for len(l)+len(added) > 0 {
		if len(l) == 0 || len(added) > 0 && added[0].addr < l[0].addr {
			l, added = added, l
		}
		if n := len(all); n > 0 && l[0].addr-all[n-1].addr < all[n-1].size {
			return nil, fmt.Errorf("%d bytes at %#x and %d bytes at %#x: %w", all[n-1].size, all[n-1].addr, l[0].size, l[0].addr, ErrOverlap)
		}
		all, l = append(all, l[0]), l[1:]
	}
	return all, nil
}
