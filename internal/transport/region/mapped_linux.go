package region

import (
	"os"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/device/cma"
)

// Accessible reports whether b, which may come from a raw address, is mapped, and whether its first and last page can be read, or written
// if write is set. It catches wild pointers without touching every page. Use Find for memory that may be on a GPU.
func Accessible(b []byte, write bool) bool {
	if len(b) == 0 {
		return true
	}
	page := uintptr(os.Getpagesize())
	start := uintptr(cma.Addr(b))
	first, last := start&^(page-1), (start+uintptr(len(b))-1)&^(page-1)
	probe := readable
	if write {
		probe = writable
	}
	if first == 0 || !probe(first) {
		return false
	}
	if last == first {
		return true
	}
	_, _, errno := unix.Syscall(unix.SYS_MSYNC, first, last-first+page, unix.MS_ASYNC) // fails only if part of the range is unmapped
	return errno != unix.ENOMEM && probe(last)
}

// readable reports whether the kernel can read the word at addr. It uses rt_sigprocmask, which reads its argument before it rejects the
// invalid operation.
func readable(addr uintptr) bool {
	_, _, errno := unix.Syscall6(unix.SYS_RT_SIGPROCMASK, ^uintptr(0), addr, 0, 8, 0, 0)
	return errno != unix.EFAULT
}

// writable reports whether the kernel can write the word at addr. It uses a futex operation that atomically adds 0.
func writable(addr uintptr) bool {
	const privateWakeOp, addZero = 5 | 128, 1 << 28
	_, _, errno := unix.Syscall6(unix.SYS_FUTEX, addr, privateWakeOp, 0, 0, addr, addZero)
	return errno != unix.EFAULT
}
