//go:build linux

package costs

import (
	"unsafe"

	"golang.org/x/sys/unix"
)

// speed returns an interface's speed in Mbit/s, or 0, -1 or 65535 if it is unknown. It does not use sysfs, which shows the network
// namespace that mounted it.
func speed(name string) int32 {
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return 0
	}
	defer unix.Close(fd)
	type ethtoolCmd struct {
		cmd  uint32
		_    [8]byte
		low  uint16
		_    [14]byte
		high uint16
		_    [14]byte
	}
	ifreq := struct {
		name [unix.IFNAMSIZ]byte
		data *ethtoolCmd
		_    [16]byte
	}{data: &ethtoolCmd{cmd: unix.ETHTOOL_GSET}}
	copy(ifreq.name[:], name)
	if _, _, e := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), unix.SIOCETHTOOL, uintptr(unsafe.Pointer(&ifreq))); e != 0 {
		return 0
	}
	return int32(ifreq.data.high)<<16 | int32(ifreq.data.low)
}
