package slab

import "golang.org/x/sys/unix"

func useHugePages(b []byte) { _ = unix.Madvise(b, unix.MADV_HUGEPAGE) }
