//go:build !linux

package stream

import "golang.org/x/sys/unix"

const msgZeroCopy, msgMore = 0, 0

func enableZeroCopy(int) error { return unix.ENOTSUP }

func abort(int) {}

func completions(int) (n int64, copied bool) { return 0, false }

func sendWith(fd int, v [][]byte, flags int) (int, error) {
	return unix.SendmsgBuffers(fd, v, nil, nil, flags|unix.MSG_DONTWAIT)
}

func recv(fd int, v ...[]byte) (int, error) {
	n, _, _, _, err := unix.RecvmsgBuffers(fd, v, nil, unix.MSG_DONTWAIT)
	return n, err
}
