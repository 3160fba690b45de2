package host

import (
	"errors"
	"fmt"
	"math"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/base/fork"
)

// Segment is anonymous shared memory with a descriptor that can be passed to another process. Its size never changes, and it is freed when
// its last user closes it. Reserved pages are allocated up front, so no access to them can raise SIGBUS.
//
// The methods are safe for concurrent use. The memory must not be used after Close.
type Segment struct {
	mu  sync.Mutex
	mem []byte
	fd  int

	growing  sync.Mutex // held while pages are allocated, which can be slow; lock it before mu
	reserved int        // the length of the allocated prefix, for a segment that this process created
}

const (
	sizeSeals   = unix.F_SEAL_SHRINK | unix.F_SEAL_GROW
	undumped    = 1 << 30 // segments this large are left out of core dumps, which would allocate all their pages
	maxNameByte = 200     // the kernel's limit is 249
)

// CreateSegment creates a zeroed segment that only this process can write. After mapping the segment, it seals it with F_SEAL_FUTURE_WRITE,
// so other processes can map it only read-only. Kernels before 5.1 lack that seal, and the segment is created without it.
//
// size is rounded up to whole pages. An error that wraps ErrNoMemory says how much was requested and what to do.
func CreateSegment(name string, size int) (*Segment, error) {
	return CreateSparse(name, size, size)
}

// CreateSparse is like CreateSegment, but allocates only the first reserve bytes. The rest must not be accessed until Reserve has allocated
// it.
func CreateSparse(name string, size, reserve int) (*Segment, error) {
	return create(name, size, reserve, sizeSeals|unix.F_SEAL_FUTURE_WRITE|unix.F_SEAL_SEAL)
}

// CreateShared creates a segment that every process with the descriptor may map writable. It is meant for the few words that several
// processes change by compare-and-swap.
func CreateShared(name string, size int) (*Segment, error) {
	return create(name, size, size, sizeSeals|unix.F_SEAL_SEAL)
}

func create(name string, size, reserve, seals int) (_ *Segment, err error) {
	if size <= 0 || size > math.MaxInt-unix.Getpagesize() {
		return nil, fmt.Errorf("host: segment %q: size %d: want at least 1 byte", name, size)
	}
	if len(name) > maxNameByte {
		return nil, fmt.Errorf("host: segment %q: the name has %d bytes, at most %d are allowed", name, len(name), maxNameByte)
	}
	page := unix.Getpagesize()
	size = (size + page - 1) / page * page
	if err := mayGrow(size); err != nil {
		return nil, fmt.Errorf("host: segment %q: %w", name, err)
	}
	fd, err := memfd(name)
	if err != nil {
		return nil, fmt.Errorf("host: segment %q: memfd_create: %w", name, err)
	}
	fork.Mark(fd)
	defer func() {
		if err != nil {
			unix.Close(fd)
		}
	}()
	if err := unix.Ftruncate(fd, int64(size)); err != nil {
		return nil, fmt.Errorf("host: segment %q: %w", name, noRoom("ftruncate", size, err))
	}
	if err := fallocate(fd, 0, min(reserve, size)); err != nil {
		return nil, fmt.Errorf("host: segment %q: %w", name, err)
	}
	if _, err := unix.FcntlInt(uintptr(fd), unix.F_ADD_SEALS, sizeSeals); err != nil {
		return nil, fmt.Errorf("host: segment %q: fcntl F_ADD_SEALS shrink and grow: %w", name, err)
	}
	mem, err := mapShared(fd, size, true)
	if err != nil {
		return nil, fmt.Errorf("host: segment %q: %w", name, noRoom("mmap", size, err))
	}
	if err := addSeals(fd, seals&^sizeSeals, unix.F_SEAL_FUTURE_WRITE); err != nil {
		_ = unmap(mem)
		return nil, fmt.Errorf("host: segment %q: fcntl F_ADD_SEALS %#x: %w", name, seals&^sizeSeals, err)
	}
	keepNear(mem)
	return &Segment{mem: mem, fd: fd, reserved: min(reserve, size)}, nil
}

// addSeals adds seals, without the optional ones if the kernel does not know them.
func addSeals(fd, seals, optional int) error {
	_, err := unix.FcntlInt(uintptr(fd), unix.F_ADD_SEALS, seals)
	if err == unix.EINVAL && seals&optional != 0 {
		_, err = unix.FcntlInt(uintptr(fd), unix.F_ADD_SEALS, seals&^optional)
	}
	return err
}

// ReserveAt allocates the pages of n bytes at offset off. Unlike with Reserve, the caller must track which ranges are allocated.
func (s *Segment) ReserveAt(off, n int) error {
	size, fd := len(s.Bytes()), s.FD()
	switch {
	case off < 0 || n < 0 || n > size-off:
		return fmt.Errorf("host: reserve %d bytes at %d of a segment of %d", n, off, size)
	case fd < 0:
		return errors.New("host: reserve: the descriptor was given up")
	}
	if err := fallocate(fd, off, n); err != nil {
		return fmt.Errorf("host: %w", err)
	}
	return nil
}

// Reserve allocates the pages of the first n bytes of a segment that this process created. That takes 0.4 ms per MiB, and nothing for pages
// that are already reserved. An error that wraps ErrNoMemory says how much was requested and what to do, and leaves the reservation
// unchanged.
func (s *Segment) Reserve(n int) error {
	s.growing.Lock()
	defer s.growing.Unlock()
	size := len(s.Bytes())
	switch {
	case n > size:
		return fmt.Errorf("host: reserve %d bytes of a segment of %d", n, size)
	case n <= s.reserved:
		return nil
	}
	page := unix.Getpagesize()
	n = min((n+page-1)/page*page, size)
	if err := s.ReserveAt(s.reserved, n-s.reserved); err != nil {
		return err
	}
	s.reserved = n
	return nil
}

// OpenSegment maps a descriptor that another process passed. It takes
// ownership of fd, which it closes on error too. size is what the owner
// announced; a segment of any other size is refused, and so is one that is not
// sealed against shrinking (ErrNotSealed). size is rounded up to whole pages,
// as the owner rounded it.
func OpenSegment(fd, size int, writable bool) (_ *Segment, err error) {
	defer func() {
		if err != nil {
			unix.Close(fd)
		}
	}()
	page := unix.Getpagesize()
	if size <= 0 || size > math.MaxInt-page {
		return nil, fmt.Errorf("host: open segment: size %d: want at least 1 byte", size)
	}
	size = (size + page - 1) / page * page
	seals, err := unix.FcntlInt(uintptr(fd), unix.F_GET_SEALS, 0)
	if err != nil {
		return nil, fmt.Errorf("host: open segment: fcntl F_GET_SEALS (is it a memfd?): %w", err)
	}
	if seals&unix.F_SEAL_SHRINK == 0 {
		return nil, fmt.Errorf("host: open segment: seals %#x: %w", seals, ErrNotSealed)
	}
	if writable && seals&(unix.F_SEAL_WRITE|unix.F_SEAL_FUTURE_WRITE) != 0 {
		return nil, fmt.Errorf("host: open segment: seals %#x: its owner lets others only read: %w", seals, unix.EPERM)
	}
	var st unix.Stat_t
	if err := unix.Fstat(fd, &st); err != nil {
		return nil, fmt.Errorf("host: open segment: fstat: %w", err)
	}
	if st.Size != int64(size) {
		return nil, fmt.Errorf("host: open segment: it has %d bytes, its owner announced %d", st.Size, size)
	}
	mem, err := mapShared(fd, size, writable)
	if err != nil {
		return nil, fmt.Errorf("host: open segment: mmap %d bytes: %w", size, err)
	}
	return &Segment{mem: mem, fd: fd}, nil
}

// Bytes returns the mapped memory, or nil after Close. A store to it faults if the segment was opened read-only.
func (s *Segment) Bytes() []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mem
}

// FD returns the descriptor, for passing to another process, or -1 after Keep or Close. The segment still owns it.
func (s *Segment) FD() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.fd
}

// Keep closes the descriptor but keeps the mapping. It is for a segment that will not be passed to another process.
func (s *Segment) Keep() {
	s.growing.Lock()
	defer s.growing.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.fd >= 0 {
		_ = unix.Close(s.fd)
		s.fd = -1
	}
}

// Close unmaps the memory and closes the descriptor. It may be called twice.
// Nothing may use the memory any more.
func (s *Segment) Close() error {
	s.growing.Lock()
	defer s.growing.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	var errs []error
	if s.mem != nil {
		if err := unmap(s.mem); err != nil {
			errs = append(errs, fmt.Errorf("host: close segment: munmap: %w", err))
		}
		s.mem = nil
	}
	if s.fd >= 0 {
		if err := unix.Close(s.fd); err != nil {
			errs = append(errs, fmt.Errorf("host: close segment: close: %w", err))
		}
		s.fd = -1
	}
	return errors.Join(errs...)
}

func memfd(name string) (int, error) {
	const flags = unix.MFD_CLOEXEC | unix.MFD_ALLOW_SEALING
	fd, err := unix.MemfdCreate(name, flags|unix.MFD_NOEXEC_SEAL)
	if err == unix.EINVAL { // before Linux 6.3
		fd, err = unix.MemfdCreate(name, flags)
	}
	return fd, err
}

// mapShared maps all of fd, excludes the mapping from forked children, and asks for huge pages. The last two are only advice, and their
// failure affects speed but not correctness.
func mapShared(fd, size int, writable bool) ([]byte, error) {
	prot := unix.PROT_READ
	if writable {
		prot |= unix.PROT_WRITE
	}
	mem, err := mapAligned(fd, size, prot)
	if err != nil {
		return nil, err
	}
	_ = unix.Madvise(mem, unix.MADV_DONTFORK)
	if size >= HugePageSize() {
		_ = unix.Madvise(mem, unix.MADV_HUGEPAGE)
	}
	if size >= undumped {
		_ = unix.Madvise(mem, unix.MADV_DONTDUMP)
	}
	return mem, nil
}

// mayGrow returns an error if size exceeds the file size limit, for which the kernel would send SIGXFSZ.
func mayGrow(size int) error {
	var lim unix.Rlimit
	if unix.Getrlimit(unix.RLIMIT_FSIZE, &lim) == nil && uint64(size) > lim.Cur {
		return fmt.Errorf("%d bytes requested, but the file size limit is %d: raise it (ulimit -f) or lower SERRY_SHM_BYTES: %w",
			size, lim.Cur, ErrNoMemory)
	}
	return nil
}

// headroom is the memory that is left free for the process's other needs. The kernel kills a process that exhausts its cgroup's memory.
const headroom = 16 << 20

// fallocate allocates the pages of a range of fd. If the range cannot fit in memory, it fails before allocating any.
func fallocate(fd, off, size int) error {
	// Other ranks of the host take memory at the same time, so what is left is checked again for each piece.
	const piece = 32 << 20
	for done := 0; done < size; done += piece {
		if ok, free, what := hasMemory(uint64(size-done), uint64(min(piece, size-done))); !ok {
			return fmt.Errorf("%d bytes requested, but %s has only %d left, and the process needs some of that: raise the memory limit or lower SERRY_SHM_BYTES: %w",
				size, what, free+uint64(done), ErrNoMemory)
		}
		if err := retry(func() error { return unix.Fallocate(fd, 0, int64(off+done), int64(min(piece, size-done))) }); err != nil {
			return noRoom("fallocate", size, err)
		}
	}
	return nil
}

func noRoom(call string, size int, err error) error {
	switch err {
	case unix.ENOMEM, unix.ENOSPC, unix.EFBIG, unix.EDQUOT:
		return fmt.Errorf("%s %d bytes: %w (%w): ask for less (SERRY_SHM_BYTES) or give the host, "+
			"the cgroup or the address space limit (ulimit -v) more", call, size, ErrNoMemory, err)
	}
	return fmt.Errorf("%s %d bytes: %w", call, size, err)
}

func retry(f func() error) error {
	for {
		if err := f(); err != unix.EINTR {
			return err
		}
	}
}
