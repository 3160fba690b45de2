//go:build linux

package host

import (
	"unsafe"

	"golang.org/x/sys/unix"
)

// mapAligned creates a shared mapping of a file. A mapping of at least one huge page is aligned to the huge page size, because the kernel
// could not otherwise back or map it with huge pages. The result is released with unmap.
func mapAligned(fd, size, prot int) ([]byte, error) {
	huge := HugePageSize()
	if size < huge {
		at, err := unix.MmapPtr(fd, 0, nil, uintptr(size), prot, unix.MAP_SHARED)
		if err != nil {
			return nil, err
		}
		return unsafe.Slice((*byte)(at), size), nil
	}
	reserved, err := unix.MmapPtr(-1, 0, nil, uintptr(size+huge), unix.PROT_NONE, unix.MAP_PRIVATE|unix.MAP_ANON|unix.MAP_NORESERVE)
	if err != nil {
		return nil, err
	}
	all, skip := unsafe.Slice((*byte)(reserved), size+huge), int(-uintptr(reserved)%uintptr(huge))
	if _, err := unix.MmapPtr(fd, 0, unsafe.Pointer(&all[skip]), uintptr(size), prot, unix.MAP_SHARED|unix.MAP_FIXED); err != nil {
		_ = unmap(all)
		return nil, err
	}
	_, _ = unmap(all[:skip]), unmap(all[skip+size:])
	return all[skip : skip+size : skip+size], nil
}

func unmap(b []byte) error {
	if len(b) == 0 {
		return nil
	}
	return unix.MunmapPtr(unsafe.Pointer(&b[0]), uintptr(len(b)))
}
