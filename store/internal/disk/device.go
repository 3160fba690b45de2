package disk

import (
	"cmp"
	"fmt"
	"io"
	"log/slog"
	"sync/atomic"
	"syscall"

	"github.com/serry-project/serry/store/internal/raw"
)

const (
	indexAt   = 1 << 20 // the offset of the index on a device
	indexStep = 1 << 20 // the index on a device grows by this many bytes at a time
)

// OpenDevice is Open for a block device, or a plain file in its place. A capacity of 0 is all of it.
func OpenDevice(path string, capacity int64, o raw.Options, log *slog.Logger) (_ *Volume, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("cannot use the disk %s: %w", path, err)
		}
	}()
	o.Kind = raw.Volume
	device, err := raw.Open(path, o)
	if err != nil {
		return nil, err
	}
	d := newDeviceDirectory(device)
	if capacity > d.data.limit {
		_ = device.Close()
		return nil, fmt.Errorf("it can hold %d bytes, and %d were asked for", d.data.limit, capacity)
	}
	v, err := open(d, cmp.Or(capacity, d.data.limit), cmp.Or(log, slog.Default()).With("disk", path))
	if err != nil {
		_ = device.Close()
		return nil, err
	}
	v.device = device
	return v, nil
}

// deviceDirectory gives a volume its three files as ranges of a device.
type deviceDirectory struct {
	identity, data *window
	index          *indexWindow
}

func newDeviceDirectory(device *raw.Device) *deviceDirectory {
	cached, direct := device.Files()
	usable := device.Size() - indexAt - raw.EdgeBytes
	indexBytes := usable / 9 &^ (blockBytes - 1) // room for one 512-byte slot for each page of data
	d := &deviceDirectory{
		identity: &window{device, &osFile{File: cached}, raw.HeaderBytes, 2 * pageBytes},
		index:    &indexWindow{window: window{device, &osFile{File: cached}, indexAt, indexBytes}},
		data:     &window{device, &osFile{File: cached, direct: direct}, indexAt + indexBytes, usable - indexBytes},
	}
	d.index.length.Store(min(device.IndexBytes(), indexBytes))
	return d
}

func (d *deviceDirectory) Lock(string) (file, error) { return d.identity, nil }
func (d *deviceDirectory) Sync() error               { return nil }
func (d *deviceDirectory) Free() (uint64, error)     { return 0, nil }

func (d *deviceDirectory) Open(name string, _ bool) (file, error) {
	if name == indexName {
		return d.index, nil
	}
	return d.data, nil
}

// window is a range of a device, as a file that always has its full size.
type window struct {
	device       *raw.Device
	file         *osFile
	start, limit int64
}

func (w *window) ReadAt(b []byte, at int64) (int, error) {
	if at+int64(len(b)) > w.limit {
		return 0, io.ErrUnexpectedEOF
	}
	return w.file.ReadAt(b, w.start+at)
}

func (w *window) WriteAt(b []byte, at int64) (int, error) {
	if err := cmp.Or(w.Allocate(at, int64(len(b))), w.device.Check()); err != nil {
		return 0, err
	}
	return w.file.WriteAt(b, w.start+at)
}

func (w *window) Allocate(offset, n int64) error {
	if offset+n > w.limit {
		return fmt.Errorf("the device is full: %w", syscall.ENOSPC)
	}
	return nil
}

func (w *window) Sync() error          { return w.file.Sync() }
func (w *window) Size() (int64, error) { return w.limit, nil }
func (w *window) Truncate(int64) error { return nil }
func (w *window) Close() error         { return nil }

// indexWindow keeps its length in the device's label, so that Open reads only the part that has been used. The bytes beyond it are
// arbitrary, and are durably zero before the length includes them.
type indexWindow struct {
	window
	length atomic.Int64
}

func (w *indexWindow) Size() (int64, error) { return w.length.Load(), nil }

func (w *indexWindow) WriteAt(b []byte, at int64) (int, error) {
	if end := at + int64(len(b)); end > w.length.Load() && end <= w.limit {
		if err := w.Truncate(min(end+indexStep-pageBytes, w.limit)); err != nil {
			return 0, err
		}
	}
	return w.window.WriteAt(b, at)
}

func (w *indexWindow) Truncate(size int64) error {
	if length := w.length.Load(); size > length {
		if _, err := w.window.WriteAt(make([]byte, size-length), length); err != nil {
			return err
		}
		if err := w.Sync(); err != nil {
			return err
		}
	}
	if err := w.device.SetIndexBytes(size); err != nil {
		return err
	}
	w.length.Store(size)
	return nil
}
