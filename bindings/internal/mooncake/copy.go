package mooncake

import (
	"cmp"
	"fmt"

	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpucopy"
	"github.com/serry-project/serry/internal/transport/region"
)

// Copy copies n bytes between two addresses of this process, each in host or GPU memory.
func Copy(to, from uint64, n int) error {
	if n == 0 {
		return nil
	}
	dst, dstGPU, err := findAt(to, n, true)
	if err != nil {
		return err
	}
	src, srcGPU, err := findAt(from, n, false)
	if err != nil {
		return err
	}
	var c gpucopy.Copier
	c.Copy(cmp.Or(dstGPU, srcGPU), dst, src)
	return c.Wait()
}

// findAt returns the memory at an address, and its GPU or nil.
func findAt(addr uint64, n int, write bool) ([]byte, *gpu.Device, error) {
	b, err := memoryAt(addr, uint64(n))
	if err != nil {
		return nil, nil, err
	}
	d, err := region.Find(b, write)
	if err != nil {
		return nil, nil, fmt.Errorf("the %d bytes at %#x: %w", n, addr, err)
	}
	return b, d, nil
}
