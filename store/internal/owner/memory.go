package owner

import (
	"fmt"

	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/transport/region"
	"github.com/serry-project/serry/store/internal/protocol"
)

// Allocate maps memory, in huge pages where the kernel has them. It is committed as it is written, so a size that could
// never be committed is refused here.
func Allocate(size int64) ([]byte, error) {
	physical, _, _ := host.Limits()
	if err := checkSize(size, physical, host.CgroupMemory()); err != nil {
		return nil, err
	}
	return mapMemory(size)
}

// checkSize compares a size with the memory of the host and the limit of the cgroup. Each is 0 if it is unknown.
func checkSize(size int64, physical, cgroup uint64) error {
	switch {
	case size <= 0:
		return fmt.Errorf("%w: %d bytes of memory; want a positive size", protocol.ErrInvalid, size)
	case physical > 0 && uint64(size) > physical:
		return fmt.Errorf("%w: cannot contribute %s of memory, because this process may use only %s",
			protocol.ErrInvalid, bytesize.Exact(size), bytesize.Exact(int64(physical)))
	case cgroup > 0 && uint64(size) >= cgroup:
		return fmt.Errorf("%w: cannot contribute %s of memory, because the cgroup of this process may use only %s; contribute less, "+
			"or raise the container's limit", protocol.ErrInvalid, bytesize.Exact(size), bytesize.Exact(int64(cgroup)))
	}
	return nil
}

func mapMemory(size int64) ([]byte, error) {
	b, err := region.Allocate(int(size), true)
	if err != nil {
		return nil, fmt.Errorf("%w: cannot allocate %s of memory: %w; contribute less", protocol.ErrInvalid, bytesize.Exact(size), err)
	}
	return b, nil
}

// Free unmaps a result of Allocate.
func Free(b []byte) { _ = region.Free(b) }
