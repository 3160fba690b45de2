//go:build linux

package stream

import (
	"unsafe"

	"golang.org/x/sys/unix"
)

func sendTo(fd int, v [][]byte) (int, error) {
	return move(unix.SYS_SENDTO, unix.SYS_SENDMSG, fd, v, unix.MSG_NOSIGNAL|unix.MSG_DONTWAIT)
}

func recv(fd int, v ...[]byte) (int, error) {
	return move(unix.SYS_RECVFROM, unix.SYS_RECVMSG, fd, v, unix.MSG_DONTWAIT)
}

// move sends or receives with a raw system call, which Go's scheduler does not see. The call never blocks, and copies about a megabyte at
// most. With a normal system call, the scheduler would hand the thread's P to another thread during a long copy, which costs several thread
// switches.
func move(plain, vectored uintptr, fd int, v [][]byte, flags uintptr) (int, error) {
	for {
		var n uintptr
		var e unix.Errno
		if b := v[0]; len(v) == 1 {
			n, _, e = unix.RawSyscall6(plain, uintptr(fd), uintptr(unsafe.Pointer(unsafe.SliceData(b))), uintptr(len(b)), flags, 0, 0)
		} else {
			var iov [maxVector]unix.Iovec
			for i, b := range v {
				iov[i].Base = unsafe.SliceData(b)
				iov[i].SetLen(len(b))
			}
			msg := unix.Msghdr{Iov: &iov[0]}
			msg.SetIovlen(len(v))
			n, _, e = unix.RawSyscall(vectored, uintptr(fd), uintptr(unsafe.Pointer(&msg)), flags)
		}
		switch e {
		case 0:
			return int(n), nil
		case unix.EINTR:
		default:
			return 0, e
		}
	}
}
