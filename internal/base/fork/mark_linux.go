package fork

import "golang.org/x/sys/unix"

// mark is a signal number that F_SETSIG stores in the open file. The file would send that signal under O_ASYNC, which we never set, and
// other code is unlikely to choose the highest one. All descriptors of the file share the mark, and it ends when the file is closed.
const mark = 64

// Mark marks the file behind a descriptor.
func Mark(fd int) { _, _ = unix.FcntlInt(uintptr(fd), unix.F_SETSIG, mark) }
