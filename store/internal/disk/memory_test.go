package disk

import (
	"bytes"
	"io"
	"math/rand/v2"
	"slices"
	"syscall"
)

// memoryDirectory is a file system for one goroutine. It knows which writes are synced, and can be full or fail.
type memoryDirectory struct {
	files  map[string]*memoryFile
	limit  int          // on the sizes of all files; 0 for none
	before func() error // is called before each write, truncation and sync
}

type memoryFile struct {
	dir             *memoryDirectory
	content, synced []byte
	unreadable      map[int64]bool // pages; a write of a whole one repairs it
}

func newMemoryDirectory() *memoryDirectory {
	return &memoryDirectory{files: map[string]*memoryFile{}, before: func() error { return nil }}
}

// afterCrash returns what a power failure may leave: each sector, and the size of each file, is as it was synced or as it is now.
func (d *memoryDirectory) afterCrash(random *rand.Rand) *memoryDirectory {
	left := newMemoryDirectory()
	for name, f := range d.files {
		versions := [][]byte{f.content, f.synced}
		b := bytes.Clone(versions[random.IntN(2)])
		for at := 0; at < len(b); at += slotBytes {
			clear(b[at : at+slotBytes])
			if from := versions[random.IntN(2)]; at < len(from) {
				copy(b[at:at+slotBytes], from[at:])
			}
		}
		left.files[name] = &memoryFile{dir: left, content: b, synced: bytes.Clone(b)}
	}
	return left
}

func (d *memoryDirectory) clone() *memoryDirectory {
	c := newMemoryDirectory()
	for name, f := range d.files {
		c.files[name] = &memoryFile{dir: c, content: bytes.Clone(f.content), synced: bytes.Clone(f.content)}
	}
	return c
}

func (d *memoryDirectory) size() (n int) {
	for _, f := range d.files {
		n += len(f.content)
	}
	return n
}

func (d *memoryDirectory) Lock(name string) (file, error) { return d.Open(name, false) }
func (d *memoryDirectory) Sync() error                    { return nil }
func (d *memoryDirectory) Free() (uint64, error)          { return uint64(d.limit - d.size()), nil }

func (d *memoryDirectory) Open(name string, _ bool) (file, error) {
	if d.files[name] == nil {
		d.files[name] = &memoryFile{dir: d}
	}
	return d.files[name], nil
}

func (f *memoryFile) Close() error                   { return nil }
func (f *memoryFile) Size() (int64, error)           { return int64(len(f.content)), nil }
func (f *memoryFile) Allocate(offset, n int64) error { return f.Truncate(offset + n) }

func (f *memoryFile) ReadAt(b []byte, at int64) (int, error) {
	for page := range f.unreadable {
		if at < (page+1)*pageBytes && at+int64(len(b)) > page*pageBytes {
			return 0, syscall.EIO
		}
	}
	if n := copy(b, f.content[min(int(at), len(f.content)):]); n < len(b) {
		return n, io.EOF
	}
	return len(b), nil
}

func (f *memoryFile) WriteAt(b []byte, at int64) (int, error) {
	if f.unreadable[at/pageBytes] && len(b) < pageBytes {
		return 0, syscall.EIO
	}
	if err := f.Truncate(max(int64(len(f.content)), at+int64(len(b)))); err != nil {
		return 0, err
	}
	delete(f.unreadable, at/pageBytes)
	return copy(f.content[at:], b), nil
}

func (f *memoryFile) Truncate(size int64) error {
	if err := f.dir.before(); err != nil {
		return err
	}
	more := int(size) - len(f.content)
	if more > 0 && f.dir.limit > 0 && f.dir.size()+more > f.dir.limit {
		return syscall.ENOSPC
	}
	f.content = append(f.content, make([]byte, max(0, more))...)[:size]
	return nil
}

func (f *memoryFile) Sync() error {
	err := f.dir.before()
	if err == nil {
		f.synced = slices.Clone(f.content)
	}
	return err
}
