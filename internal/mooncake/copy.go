package mooncake

import (
	"cmp"
	"fmt"

	"github.com/serry-project/serry/internal/gpu"
	"github.com/serry-project/serry/internal/gpucopy"
	"github.com/serry-project/serry/internal/region"
)

// Copy copies n bytes between two addresses of this process, each in host or GPU memory.
func Copy(to, from uint64, n int) error {
	dst, src := gpu.Bytes(to, n), gpu.Bytes(from, n)
	dstGPU, err := region.Find(dst, true)
	if err != nil {
		return fmt.Errorf("the %d bytes at %#x are %w", n, to, err)
	}
	srcGPU, err := region.Find(src, false)
	if err != nil {
		return fmt.Errorf("the %d bytes at %#x are %w", n, from, err)
	}
	var c gpucopy.Copier
	c.Copy(cmp.Or(dstGPU, srcGPU), dst, src)
	return c.Wait()
}
