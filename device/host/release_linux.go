package host

import (
	"fmt"
	"math/bits"
	"strconv"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/base/fork"
)

// CreateReleasable is like CreateSparse, but the segment's pages can be returned with Release. The kernel refuses that for a segment that
// is sealed against writes, so this one is not sealed that way. Give other processes the descriptor from ReadOnlyFD, never from FD.
func CreateReleasable(name string, size, reserve int) (*Segment, error) {
	s, err := create(name, size, reserve, sizeSeals|unix.F_SEAL_SEAL)
	if err == nil {
		_ = unix.Fchmod(s.fd, 0o400) // a peer cannot reopen its descriptor for writing
	}
	return s, err
}

// ReadOnlyFD returns a new descriptor of the segment that can only be mapped read-only. The caller closes it. Where /proc
// is not mounted the descriptor is writable, and only OpenSegment's read-only mapping protects the segment.
func (s *Segment) ReadOnlyFD() (int, error) {
	own := s.FD()
	fd, err := unix.Open("/proc/self/fd/"+strconv.Itoa(own), unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		if fd, err = unix.FcntlInt(uintptr(own), unix.F_DUPFD_CLOEXEC, 3); err != nil {
			return -1, fmt.Errorf("host: duplicate the descriptor of a segment: %w", err)
		}
	}
	fork.Mark(fd)
	return fd, nil
}

// Release returns the pages of n bytes from off on to the system. They read as zeros afterwards, and must be reserved
// again before use. It has no effect on a segment that is sealed against writes.
func (s *Segment) Release(off, n int) {
	if fd := s.FD(); fd >= 0 && n > 0 {
		_ = retry(func() error {
			return unix.Fallocate(fd, unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, int64(off), int64(n))
		})
	}
}

// Limits returns the host's physical memory, the address space that this process may use, and the size of the largest
// segment that it may create, all in bytes.
func Limits() (memory, addresses, segment uint64) {
	var info unix.Sysinfo_t
	if unix.Sysinfo(&info) == nil {
		memory = uint64(info.Totalram) * uint64(info.Unit)
	}
	addresses, segment = 1<<min(bits.Len64(highAddress()), 47), 1<<47
	var lim unix.Rlimit
	if unix.Getrlimit(unix.RLIMIT_AS, &lim) == nil {
		addresses = min(addresses, lim.Cur)
	}
	if unix.Getrlimit(unix.RLIMIT_FSIZE, &lim) == nil {
		segment = min(segment, lim.Cur)
	}
	return memory, addresses, segment
}
