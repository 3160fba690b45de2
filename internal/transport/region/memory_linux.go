package region

import "golang.org/x/sys/unix"

func advise(b []byte, pool bool) {
	if !pool {
		_ = unix.Madvise(b, unix.MADV_DOFORK)
		return
	}
	for _, advice := range []int{unix.MADV_HUGEPAGE, unix.MADV_DONTFORK, unix.MADV_DONTDUMP} {
		_ = unix.Madvise(b, advice)
	}
}

// commitHuge commits one aligned huge page of shared memory without changing it. By default Linux gives shared memory no huge pages
// in a fault, but since 6.1 it makes one on request from a range that has a small page.
func commitHuge(b []byte) bool {
	return unix.Madvise(b[:1], unix.MADV_POPULATE_WRITE) == nil && unix.Madvise(b, unix.MADV_COLLAPSE) == nil
}
