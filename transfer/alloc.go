package transfer

import (
	"fmt"

	"github.com/serry-project/serry/internal/transport/region"
)

// Alloc returns zeroed host memory outside Go's heap. Peers on the same host map it read-only, and copy from it faster than from
// other memory: when it is registered whole and they read it, and when it is the local memory of a write to them.
func Alloc(size int) ([]byte, error) {
	b, err := region.Allocate(size, false)
	if err != nil {
		return nil, fmt.Errorf("transfer: allocate %d bytes: %w: %w", size, ErrInvalid, err)
	}
	return b, nil
}

// Free releases a result of Alloc, which must not be registered or be in a batch any more.
func Free(b []byte) error {
	if err := region.Free(b); err != nil {
		return fmt.Errorf("transfer: free: %w: %w", ErrInvalid, err)
	}
	return nil
}
