package sockstate

import "golang.org/x/sys/unix"

const hangUpEvents = unix.POLLRDHUP

func countersOf(fd uintptr) counters {
	info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
	if err != nil {
		return counters{}
	}
	return counters{
		acked:    info.Bytes_acked,
		received: info.Bytes_received,
		backlog:  info.Unacked > 0 || info.Notsent_bytes > 0,
	}
}
