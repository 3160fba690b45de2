package cma

import (
	"fmt"
	"syscall"
)

// MaxRanges is the maximum number of ranges in one Gather.
const MaxRanges = 256

// Gather fills each dst[i] with the bytes at addrs[i], in one system call. The ranges must add up to less than 2 GiB. After an error the
// contents of dst are unspecified. It allocates nothing.
func (p *Process) Gather(dst [][]byte, addrs []uint64) error {
	if err := p.Err(); err != nil {
		return err
	}
	want := 0
	for _, b := range dst {
		want += len(b)
	}
	value, n, errno := gather(p.pid, p.token.Addr, dst, addrs)
	switch {
	case errno == syscall.ESRCH, errno == 0 && value != p.token.Value:
		for _, b := range dst { // they may hold another process's bytes
			clear(b)
		}
		p.end(ErrGone)
	case errno == syscall.EFAULT, errno == syscall.ENOMEM, errno == 0 && n != want:
		return ErrFault
	case errno != 0:
		p.end(fmt.Errorf("%w (%w)", ErrRefused, errno))
	}
	return p.Err()
}
