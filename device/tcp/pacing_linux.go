package tcp

import "golang.org/x/sys/unix"

// congestion returns the name of a connection's congestion control algorithm. For a local connection it first selects reno, which does not
// pace and needs no privilege.
func congestion(fd int, local bool) string {
	if local {
		_ = unix.SetsockoptString(fd, unix.IPPROTO_TCP, unix.TCP_CONGESTION, "reno")
	}
	name, _ := unix.GetsockoptString(fd, unix.IPPROTO_TCP, unix.TCP_CONGESTION)
	return name
}
