package kernel

import (
	"runtime"

	"golang.org/x/sys/unix"
)

func (a *Arena) mapMemory(bytes int) error {
	mapping, err := unix.Mmap(-1, 0, bytes+hugePage, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	if err != nil {
		return err
	}
	used := alignUp(mapping, hugePage)[:bytes]
	_ = unix.Madvise(used, unix.MADV_HUGEPAGE) // only a hint: small pages work too
	a.free = asFloats(used)
	runtime.AddCleanup(a, func(b []byte) { _ = unix.Munmap(b) }, mapping)
	return nil
}

// Release gives the whole pages of b back to the system until they are written again. The contents are lost.
func Release(b []byte) {
	if page := unix.Getpagesize(); len(b) >= 2*page {
		b = alignUp(b, uintptr(page))
		_ = unix.Madvise(b[:len(b)/page*page], unix.MADV_DONTNEED) // if it fails, the pages stay
	}
}
