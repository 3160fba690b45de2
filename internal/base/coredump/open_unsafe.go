package coredump

import (
	"unsafe"

	"golang.org/x/sys/unix"
)

// open opens a file for reading. Its path ends with a zero byte. unix.Open would allocate a copy of it.
func open(path []byte) (int, bool) {
	cwd := unix.AT_FDCWD
	fd, _, errno := unix.Syscall(unix.SYS_OPENAT, uintptr(cwd), uintptr(unsafe.Pointer(&path[0])), unix.O_RDONLY|unix.O_CLOEXEC)
	return int(fd), errno == 0
}
