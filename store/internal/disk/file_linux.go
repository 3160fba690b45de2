package disk

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

const directFlag = unix.O_DIRECT

func retry(f *os.File, op string, call func(fd int) error) error {
	for {
		if err := call(int(f.Fd())); err != unix.EINTR {
			if err != nil {
				return &os.PathError{Op: op, Path: f.Name(), Err: err}
			}
			return nil
		}
	}
}

func (f *osFile) Sync() error { return retry(f.File, "fdatasync", unix.Fdatasync) }

func (f *osFile) Allocate(offset, n int64) error {
	err := retry(f.File, "fallocate", func(fd int) error { return unix.Fallocate(fd, 0, offset, n) })
	if errors.Is(err, errors.ErrUnsupported) {
		return f.Truncate(offset + n)
	}
	return err
}
