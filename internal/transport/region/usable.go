package region

import (
	"errors"

	"github.com/serry-project/serry/internal/compute/gpu"
)

// ErrNotMapped means that a raw address does not point to memory that allows the requested access.
var ErrNotMapped = errors.New("neither GPU memory nor host memory that allows this access: was it freed, or is SERRY_CUDA off?")

// Find checks memory that may come from a raw address, and returns its GPU, or nil for host memory. It looks for a CUDA driver
// only if b is not host memory.
func Find(b []byte, write bool) (*gpu.Device, error) {
	loaded := gpu.Loaded()
	if d, err := gpu.Locate(b); d != nil || err != nil {
		return d, err
	}
	if Accessible(b, write) {
		return nil, nil
	}
	if !loaded && gpu.Probe() {
		return Find(b, write)
	}
	return nil, ErrNotMapped
}
