package disk

import (
	"iter"
	"sync"

	"github.com/serry-project/serry/store/internal/raw"
)

const (
	bounceBytes = 1 << 20
	maxGrowth   = 256 << 20 / pageBytes
)

// dataFile is serry.data and its free pages.
type dataFile struct {
	file  file
	limit uint64 // the size in pages up to which the file grows ahead of need

	mu   sync.Mutex
	size uint64 // the file's size in pages
	free *space
}

// allocate allocates n pages. They are contiguous if the file has such a run, or may grow.
func (d *dataFile) allocate(n uint64) ([]extent, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if got := d.free.take(n); got != nil {
		return got, nil
	}
	// Growing ahead keeps most writes inside the file, where the file system runs them in parallel.
	if ahead := min(max(n, min(d.size/8, maxGrowth)), d.limit-min(d.limit, d.size)); ahead >= n && d.grow(ahead) == nil {
		return d.free.take(n), nil
	}
	if d.free.pages < n {
		if err := d.grow(n - d.free.pages); err != nil {
			return nil, err
		}
	}
	return d.free.gather(n), nil
}

func (d *dataFile) grow(pages uint64) error {
	if err := d.file.Allocate(int64(d.size*pageBytes), int64(pages*pageBytes)); err != nil {
		_ = d.file.Truncate(int64(d.size * pageBytes)) // A failed fallocate keeps the blocks that it got.
		return err
	}
	d.free.add(extent{d.size, pages})
	d.size += pages
	return nil
}

func (d *dataFile) release(extents []extent) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, e := range extents {
		d.free.add(e)
	}
}

// cutTo truncates the file to a number of pages, and replaces its set of free pages with free.
func (d *dataFile) cutTo(pages uint64, free *space) error {
	d.size, d.free = pages, free
	return d.file.Truncate(int64(pages * pageBytes))
}

// runs splits b, which is the part of a piece that starts at offset, by extents. It yields each run with its offset in the file.
func runs(extents []extent, offset uint64, b []byte) iter.Seq2[int64, []byte] {
	return func(yield func(int64, []byte) bool) {
		for _, e := range extents {
			length := e.pages * pageBytes
			if offset >= length {
				offset -= length
				continue
			}
			n := min(length-offset, uint64(len(b)))
			if n == 0 || !yield(int64(e.first*pageBytes+offset), b[:n]) {
				return
			}
			offset, b = 0, b[n:]
		}
	}
}

var bounces = sync.Pool{New: func() any { return (*[bounceBytes]byte)(raw.Aligned(bounceBytes)) }}

// write stores a piece in its extents. Bytes that are not aligned for direct I/O pass through a bounce buffer.
func (d *dataFile) write(extents []extent, data []byte) error {
	done := 0
	if raw.IsAligned(data) && (len(data)%pageBytes == 0 || len(data) > bounceBytes) {
		done = len(data) &^ (pageBytes - 1)
		if err := d.writePages(extents, 0, data[:done]); err != nil || done == len(data) {
			return err
		}
	}
	bounce := bounces.Get().(*[bounceBytes]byte)
	defer bounces.Put(bounce)
	for done < len(data) {
		n := copy(bounce[:], data[done:])
		padded := ceil(uint64(n), pageBytes) * pageBytes
		clear(bounce[n:padded])
		if err := d.writePages(extents, uint64(done), bounce[:padded]); err != nil {
			return err
		}
		done += n
	}
	return nil
}

func (d *dataFile) writePages(extents []extent, offset uint64, b []byte) error {
	for at, run := range runs(extents, offset, b) {
		if _, err := d.file.WriteAt(run, at); err != nil {
			return err
		}
	}
	return nil
}

func (d *dataFile) readPages(extents []extent, offset uint64, b []byte) error {
	for at, run := range runs(extents, offset, b) {
		if _, err := d.file.ReadAt(run, at); err != nil {
			return err
		}
	}
	return nil
}
