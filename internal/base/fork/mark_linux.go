package fork

import "golang.org/x/sys/unix"

// mark is a signal that the file would send if it were asked to (O_ASYNC): the last one, which nobody has use for there. It belongs to
// the open file, so other descriptors of it have the mark too, and it goes when the file is closed.
const mark = 64

// Mark marks the file behind a descriptor.
func Mark(fd int) { _, _ = unix.FcntlInt(uintptr(fd), unix.F_SETSIG, mark) }
