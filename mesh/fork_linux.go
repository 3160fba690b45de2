package mesh

import "golang.org/x/sys/unix"

// dontFork excludes a mapping from forked children, which cannot use the memory but would keep it allocated.
func dontFork(b []byte) { _ = unix.Madvise(b, unix.MADV_DONTFORK) }
