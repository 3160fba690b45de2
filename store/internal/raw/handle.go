package raw

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/base/fork"
	"github.com/serry-project/serry/internal/transport/region"
)

// memoryAt is where the objects in a memory device begin. It keeps them aligned to huge pages.
const memoryAt = 2 << 20

// handle is a device that is open, and locked against the other processes of this host.
type handle struct {
	file, direct *os.File
	mapped       mapping
	medium       medium
	size         int64
	lock         string // names the kernel lock; within one boot, handles with the same name exclude each other
	volatile     bool   // it is a DAX device, whose bytes are arbitrary at first
}

// IsDevice reports whether a path names a device or a plain file, rather than a directory that exists or may be created.
func IsDevice(path string) bool {
	if info, err := os.Stat(path); err == nil {
		return !info.IsDir()
	}
	path, _ = filepath.Abs(path) // a disconnected NVMe namespace must not be created as a directory in /dev
	return strings.HasPrefix(path, "/dev/") && !strings.HasPrefix(path, "/dev/shm/")
}

func openHandle(path string, o Options) (_ *handle, err error) {
	info, err := os.Stat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("it does not exist (%w); connect the device, or create a file of the wanted size with truncate", unix.ENOENT)
	} else if err != nil {
		return nil, err
	}
	h, kind, flags := &handle{}, info.Mode().Type(), os.O_RDWR
	switch {
	case kind == fs.ModeDevice && o.Kind == Volume:
		flags |= os.O_EXCL // the open then fails if the device or one of its partitions is mounted or in use
	case kind == fs.ModeDevice|fs.ModeCharDevice && o.Kind == Memory:
		h.volatile = true
	case kind != 0 && o.Kind == Volume:
		return nil, errors.New("it is no directory, block device or plain file; an NVMe namespace has a name such as /dev/nvme0n1")
	case kind != 0:
		return nil, errNotDAX
	}
	defer func() {
		if err != nil {
			_ = h.close()
		}
	}()
	h.file, err = os.OpenFile(path, flags, 0)
	if errors.Is(err, unix.EBUSY) {
		return nil, fmt.Errorf("%w: it is mounted, or in use by another process or by the kernel", ErrOwned)
	} else if err != nil {
		return nil, err
	}
	fork.Mark(int(h.file.Fd())) // A forked child would keep the lock after its parent has died.
	var stat unix.Stat_t
	if err := unix.Fstat(int(h.file.Fd()), &stat); err != nil {
		return nil, err
	}
	h.lock = fmt.Sprint("block ", stat.Rdev)
	if kind != fs.ModeDevice {
		h.lock = fmt.Sprint("file ", stat.Dev, " ", stat.Ino)
		if err := unix.Flock(int(h.file.Fd()), unix.LOCK_EX|unix.LOCK_NB); err == unix.EWOULDBLOCK {
			return nil, fmt.Errorf("%w: a process on this host", ErrOwned)
		} else if err != nil {
			return nil, &os.PathError{Op: "flock", Path: path, Err: err}
		}
	}
	align := int64(pageBytes)
	if h.volatile {
		h.size, align, err = daxGeometry(uint64(stat.Rdev))
	} else {
		h.size, err = h.file.Seek(0, io.SeekEnd)
	}
	switch {
	case err != nil:
		return nil, err
	case o.Bytes > h.size:
		return nil, fmt.Errorf("it has %s, and %s were asked for", bytesize.Exact(h.size), bytesize.Exact(o.Bytes))
	}
	h.size = cmp.Or(o.Bytes, h.size) &^ (pageBytes - 1)
	if h.size < MinBytes {
		return nil, fmt.Errorf("%s is too small; want at least %s", bytesize.Exact(h.size), bytesize.Exact(MinBytes))
	}
	if o.Kind == Memory {
		return h, h.mapMemory(path, align)
	}
	h.medium = h.file
	if directFlag != 0 {
		h.direct, _ = os.OpenFile(path, os.O_RDWR|directFlag, 0)
		if h.direct != nil {
			h.medium = h.direct
		}
	}
	return h, nil
}

var errNotDAX = errors.New("it is neither a DAX device, such as /dev/dax0.0, nor a plain file")

// daxGeometry returns the size of a DAX device, and the unit in which it is mapped.
func daxGeometry(number uint64) (size, align int64, err error) {
	dir := fmt.Sprintf("/sys/dev/char/%d:%d", unix.Major(number), unix.Minor(number))
	if subsystem, _ := os.Readlink(dir + "/subsystem"); filepath.Base(subsystem) != "dax" {
		return 0, 0, errNotDAX
	}
	read := func(name string) (int64, error) {
		text, err := os.ReadFile(filepath.Join(dir, name))
		if err != nil {
			return 0, err
		}
		return strconv.ParseInt(strings.TrimSpace(string(text)), 0, 64)
	}
	align, _ = read("align") // this file exists since Linux 5.10
	size, err = read("size")
	return size, max(align, memoryAt), err
}

// mapMemory maps the device. It opens a second descriptor, because a mapping that a forked child inherits would keep the first one's lock.
func (h *handle) mapMemory(path string, align int64) error {
	f, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	if !h.volatile {
		if err := reserve(f, h.size); err != nil { // a write to a hole in a full file system would kill the process
			return fmt.Errorf("cannot reserve its %s: %w", bytesize.Exact(h.size), err)
		}
	}
	h.mapped, err = unix.Mmap(int(f.Fd()), 0, int((h.size+align-1)/align*align), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	h.medium = h.mapped
	return os.NewSyscallError("mmap", err)
}

// nextData returns the offset of the first page of a plain file, at or after at, that is not a hole. If there is none, it returns the size.
func (h *handle) nextData(at int64) int64 {
	next, err := h.file.Seek(at, unix.SEEK_DATA)
	if errors.Is(err, unix.ENXIO) {
		return h.size
	} else if err != nil {
		return at
	}
	return next &^ (pageBytes - 1)
}

func (h *handle) close() (err error) {
	if h.mapped != nil {
		err = unix.Munmap(h.mapped)
	}
	for _, f := range []*os.File{h.direct, h.file} {
		if f != nil {
			err = errors.Join(err, f.Close())
		}
	}
	return err
}

// mapping is the medium of a memory device.
type mapping []byte

func (m mapping) ReadAt(b []byte, at int64) (int, error)  { return copyMapped(b, m[at:]) }
func (m mapping) WriteAt(b []byte, at int64) (int, error) { return copyMapped(m[at:], b) }
func (m mapping) Sync() error                             { return nil }

func copyMapped(dst, src []byte) (n int, err error) {
	defer region.CatchFault(debug.SetPanicOnFault(true), &err)
	return copy(dst, src), nil
}

// checkSize returns an error if a mapped plain file has been truncated.
func (h *handle) checkSize() error {
	if h.mapped == nil || h.volatile {
		return nil
	}
	if info, err := h.file.Stat(); err == nil && info.Size() < h.size {
		return fmt.Errorf("it was truncated from %s to %s; restore its size, and restart the owner", bytesize.Exact(h.size), bytesize.Exact(info.Size()))
	}
	return nil
}
