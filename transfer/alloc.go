package transfer

import (
	"fmt"
	"sync"

	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/transport/region"
)

// Alloc returns zeroed host memory outside Go's heap. Peers on the same host can map it read-only, and so copy from it faster than from
// other memory. That applies when they read it, provided it is registered as a whole, and when it is the source of a write to them.
func Alloc(size int) ([]byte, error) {
	b, err := region.Allocate(size, false)
	if err != nil {
		return nil, fmt.Errorf("transfer: allocate %d bytes: %w: %w", size, ErrInvalid, err)
	}
	return b, nil
}

// openRegions holds the *regions of every open engine.
var openRegions sync.Map

// Free releases memory from Alloc, which no batch may still be using. It fails with ErrInvalid while any part of it is registered.
func Free(b []byte) error {
	for x := range openRegions.Range {
		if x.(*regions).holds(b) {
			return fmt.Errorf("transfer: free: %w: the memory at %#x is registered; unregister it or close its engine first", ErrInvalid, cma.Addr(b))
		}
	}
	if err := region.Free(b); err != nil {
		return fmt.Errorf("transfer: free: %w: %w", ErrInvalid, err)
	}
	return nil
}
