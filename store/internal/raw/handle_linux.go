package raw

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

const directFlag = unix.O_DIRECT

// dropCache drops a volume's pages from this host's page cache, because another owner may have changed them since they were read.
func (h *handle) dropCache() {
	if h.mapped == nil {
		_ = unix.Fadvise(int(h.file.Fd()), 0, 0, unix.FADV_DONTNEED)
	}
}

func reserve(f *os.File, size int64) error {
	for {
		err := unix.Fallocate(int(f.Fd()), 0, 0, size)
		if errors.Is(err, errors.ErrUnsupported) {
			return nil
		} else if err != unix.EINTR {
			return err
		}
	}
}
