package costs

import (
	"fmt"
	"math"
	"net"
	"slices"
	"time"

	"golang.org/x/sys/unix"
)

const populate = unix.MAP_POPULATE

// connection returns both sockets of a new loopback TCP connection. Sockets of package net would wake Go's poller for each frame.
func connection() (a, b int, err error) {
	const flags = unix.SOCK_NONBLOCK | unix.SOCK_CLOEXEC
	fail := func(call string, err error) (int, int, error) {
		return -1, -1, fmt.Errorf("TCP over loopback (is lo up?): %s: %w", call, err)
	}
	l, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM|flags, 0)
	if err != nil {
		return fail("socket", err)
	}
	defer unix.Close(l)
	if err = unix.Bind(l, &unix.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}); err != nil {
		return fail("bind", err)
	}
	if err = unix.Listen(l, 1); err != nil {
		return fail("listen", err)
	}
	addr, err := unix.Getsockname(l)
	if err != nil {
		return fail("getsockname", err)
	}
	if a, err = unix.Socket(unix.AF_INET, unix.SOCK_STREAM|flags, 0); err != nil {
		return fail("socket", err)
	}
	err = unix.Connect(a, addr)
	if err == nil || err == unix.EINPROGRESS {
		_, _ = unix.Poll([]unix.PollFd{{Fd: int32(l), Events: unix.POLLIN}}, int(stepLimit/time.Millisecond))
		b, _, err = unix.Accept4(l, flags)
	}
	if err != nil {
		unix.Close(a)
		return fail("connect", err)
	}
	for _, fd := range []int{a, b} {
		_ = unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_NODELAY, 1)
	}
	return a, b, nil
}

// Wire returns the time per byte, in nanoseconds, of the interface that has this address. It uses the link speed that the driver reports,
// and returns 0 if that is unknown.
func Wire(ip net.IP) float64 {
	if ip.IsLoopback() {
		return 0
	}
	all, _ := net.Interfaces()
	for _, i := range all {
		addrs, _ := i.Addrs()
		if slices.ContainsFunc(addrs, func(a net.Addr) bool { n, ok := a.(*net.IPNet); return ok && n.IP.Equal(ip) }) {
			if mbit := speed(i.Name); mbit > 0 && mbit != math.MaxUint16 {
				return 8e3 / float64(mbit)
			}
		}
	}
	return 0
}
