package owner

import "golang.org/x/sys/unix"

// advise also keeps the memory from forked children, for whom every later write would be copied, and from core dumps.
func advise(b []byte) {
	for _, advice := range []int{unix.MADV_HUGEPAGE, unix.MADV_DONTFORK, unix.MADV_DONTDUMP} {
		_ = unix.Madvise(b, advice)
	}
}

// populate commits pages without changing them.
func populate(b []byte) error { return unix.Madvise(b, unix.MADV_POPULATE_WRITE) }
