//go:build !linux

package stream

import "golang.org/x/sys/unix"

func sendTo(fd int, v [][]byte) (int, error) {
	return unix.SendmsgBuffers(fd, v, nil, nil, unix.MSG_DONTWAIT)
}

func recv(fd int, v ...[]byte) (int, error) {
	n, _, _, _, err := unix.RecvmsgBuffers(fd, v, nil, unix.MSG_DONTWAIT)
	return n, err
}
