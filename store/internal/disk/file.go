package disk

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/base/fork"
)

// file is what a volume needs from one of its files. Tests replace it to simulate crashes.
type file interface {
	io.ReaderAt
	io.WriterAt
	io.Closer
	Sync() error
	Size() (int64, error)
	Truncate(size int64) error
	Allocate(offset, n int64) error
}

// directory is where a volume keeps its files: a real directory, ranges of a device, or a simulation in tests.
type directory interface {
	// Lock creates the directory, opens or creates a file in it, and locks the file until it is closed.
	Lock(name string) (file, error)
	// Open opens or creates a file. With direct, I/O bypasses the page cache if the file system allows it.
	Open(name string, direct bool) (file, error)
	Sync() error
	Free() (uint64, error)
}

// osDirectory implements directory with a path in the file system.
type osDirectory string

func (d osDirectory) open(name string, flag int) (*os.File, error) {
	return os.OpenFile(filepath.Join(string(d), name), os.O_RDWR|flag, 0o600)
}

func (d osDirectory) Lock(name string) (file, error) {
	if err := os.MkdirAll(string(d), 0o700); err != nil {
		return nil, err
	}
	f, err := d.open(name, os.O_CREATE)
	if err != nil {
		return nil, err
	}
	fork.Mark(int(f.Fd())) // A forked child would keep the lock after its parent has died.
	if err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		_ = f.Close()
		if err == unix.EWOULDBLOCK {
			return nil, errors.New("another client is using it; give each client its own directory")
		}
		return nil, &os.PathError{Op: "flock", Path: f.Name(), Err: err}
	}
	return &osFile{File: f}, nil
}

func (d osDirectory) Open(name string, direct bool) (file, error) {
	f, err := d.open(name, os.O_CREATE)
	if err != nil {
		return nil, err
	}
	opened := &osFile{File: f}
	if direct && directFlag != 0 {
		opened.direct, _ = d.open(name, directFlag)
	}
	return opened, nil
}

// Sync makes the directory's entries durable, and its own entry in its parent if that can be opened.
func (d osDirectory) Sync() error {
	sync := func(path string) error {
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		defer f.Close()
		if err := f.Sync(); !errors.Is(err, syscall.EINVAL) && !errors.Is(err, errors.ErrUnsupported) {
			return err
		}
		return nil
	}
	_ = sync(filepath.Join(string(d), ".."))
	return sync(string(d))
}

func (d osDirectory) Free() (uint64, error) {
	var s unix.Statfs_t
	if err := unix.Statfs(string(d), &s); err != nil {
		return 0, &os.PathError{Op: "statfs", Path: string(d), Err: err}
	}
	return s.Bavail * uint64(s.Bsize), nil
}

// osFile uses its direct descriptor, if it has one, for all I/O that the file system accepts on it.
type osFile struct {
	*os.File
	direct *os.File
}

func (f *osFile) ReadAt(b []byte, at int64) (int, error) {
	if f.direct != nil {
		if n, err := f.direct.ReadAt(b, at); !refusedDirect(err) {
			return n, err
		}
	}
	return f.File.ReadAt(b, at)
}

func (f *osFile) WriteAt(b []byte, at int64) (int, error) {
	if f.direct != nil {
		if n, err := f.direct.WriteAt(b, at); !refusedDirect(err) {
			return n, err
		}
	}
	return f.File.WriteAt(b, at)
}

// refusedDirect reports whether direct I/O may have failed only because of the buffer's alignment or kind of memory.
func refusedDirect(err error) bool {
	return err != nil && (errors.Is(err, syscall.EINVAL) || errors.Is(err, syscall.EFAULT))
}

func (f *osFile) Size() (int64, error) {
	info, err := f.Stat()
	if err != nil {
		return 0, err
	}
	return info.Size(), nil
}

func (f *osFile) Close() error {
	if f.direct != nil {
		_ = f.direct.Close()
	}
	return f.File.Close()
}
