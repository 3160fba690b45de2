//go:build linux

package stream

import (
	"unsafe"

	"golang.org/x/sys/unix"
)

// rawLimit: a kernel call that copies more tells the scheduler.
const rawLimit = 64 << 10

const (
	msgZeroCopy = unix.MSG_ZEROCOPY
	msgMore     = unix.MSG_MORE
)

func sendWith(fd int, v [][]byte, flags int) (int, error) {
	return move(unix.SYS_SENDTO, unix.SYS_SENDMSG, fd, v, uintptr(flags)|unix.MSG_NOSIGNAL|unix.MSG_DONTWAIT)
}

func recv(fd int, v ...[]byte) (int, error) {
	return move(unix.SYS_RECVFROM, unix.SYS_RECVMSG, fd, v, unix.MSG_DONTWAIT)
}

func move(plain, vectored uintptr, fd int, v [][]byte, flags uintptr) (int, error) {
	for {
		var n uintptr
		var e unix.Errno
		if b := v[0]; len(v) == 1 && len(b) <= rawLimit {
			n, _, e = unix.RawSyscall6(plain, uintptr(fd), uintptr(unsafe.Pointer(unsafe.SliceData(b))), uintptr(len(b)), flags, 0, 0)
		} else {
			var iov [maxVector]unix.Iovec
			for i, b := range v {
				iov[i].Base = unsafe.SliceData(b)
				iov[i].SetLen(len(b))
			}
			msg := unix.Msghdr{Iov: &iov[0]}
			msg.SetIovlen(len(v))
			n, _, e = unix.Syscall(vectored, uintptr(fd), uintptr(unsafe.Pointer(&msg)), flags)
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

func enableZeroCopy(fd int) error {
	return unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_ZEROCOPY, 1)
}

// abort resets a TCP connection and drops what it has not sent. A connect to AF_UNSPEC does that at once; SO_LINGER, for where that
// is refused, only when the last user has closed the socket.
func abort(fd int) {
	_ = unix.SetsockoptLinger(fd, unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1})
	nowhere := unix.RawSockaddr{Family: unix.AF_UNSPEC}
	_, _, _ = unix.Syscall(unix.SYS_CONNECT, uintptr(fd), uintptr(unsafe.Pointer(&nowhere)), unsafe.Sizeof(nowhere))
}

// completions empties the error queue: so many zero-copy sends are over, and some were copied after all.
func completions(fd int) (n int64, copied bool) {
	for {
		var control struct {
			_   unix.Cmsghdr
			err unix.SockExtendedErr
			_   unix.RawSockaddrInet6
		}
		msg := unix.Msghdr{Control: (*byte)(unsafe.Pointer(&control))}
		msg.SetControllen(int(unsafe.Sizeof(control)))
		if _, _, e := unix.RawSyscall(unix.SYS_RECVMSG, uintptr(fd), uintptr(unsafe.Pointer(&msg)), unix.MSG_ERRQUEUE|unix.MSG_DONTWAIT); e != 0 {
			return n, copied
		}
		if e := &control.err; e.Origin == unix.SO_EE_ORIGIN_ZEROCOPY {
			n += int64(e.Data-e.Info) + 1
			copied = copied || e.Code&unix.SO_EE_CODE_ZEROCOPY_COPIED != 0
		}
	}
}
