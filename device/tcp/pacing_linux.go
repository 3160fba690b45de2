package tcp

import "golang.org/x/sys/unix"

// congestion returns the name of a connection's congestion control. Where there is no wire it first takes one that does not pace,
// and that every user may choose.
func congestion(fd int, local bool) string {
	if local {
		_ = unix.SetsockoptString(fd, unix.IPPROTO_TCP, unix.TCP_CONGESTION, "reno")
	}
	name, _ := unix.GetsockoptString(fd, unix.IPPROTO_TCP, unix.TCP_CONGESTION)
	return name
}
