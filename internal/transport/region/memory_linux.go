package region

import (
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device/host"
)

func advise(b []byte, pool bool) {
	if !pool {
		_ = unix.Madvise(b, unix.MADV_DOFORK)
		return
	}
	for _, advice := range []int{unix.MADV_HUGEPAGE, unix.MADV_DONTFORK, unix.MADV_DONTDUMP} {
		_ = unix.Madvise(b, advice)
	}
}

// commitHuge commits aligned huge pages of shared memory without changing their contents. By default a page fault in shared memory gets no
// huge page. Since Linux 6.1, MADV_COLLAPSE creates one, provided that the range already has a small page.
func commitHuge(b []byte) bool {
	for at := 0; at < len(b); at += host.HugePageSize() {
		if unix.Madvise(b[at:at+1], unix.MADV_POPULATE_WRITE) != nil {
			return false
		}
	}
	return unix.Madvise(b, unix.MADV_COLLAPSE) == nil
}
