//go:build linux

package host

import (
	"unsafe"

	"golang.org/x/sys/unix"
)

// highAddress returns the address at which the kernel places a new mapping, which is near the top of the address space. The address space
// is smaller than 47 bits on some arm64 kernels, under emulators and under valgrind.
func highAddress() uint64 {
	page, err := unix.Mmap(-1, 0, unix.Getpagesize(), unix.PROT_NONE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS)
	if err != nil {
		return 1 << 32
	}
	defer func() { _ = unix.Munmap(page) }()
	return uint64(uintptr(unsafe.Pointer(&page[0])))
}
