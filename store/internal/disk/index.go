package disk

import (
	"bytes"
	"errors"
	"io"
	"slices"
	"syscall"

	"github.com/serry-project/serry/store/internal/protocol"
)

const slotsPerPage = pageBytes / slotBytes

var zeroPage [pageBytes]byte

// indexFile is serry.index and its free slots. It is not safe for concurrent use.
type indexFile struct {
	file   file
	volume protocol.ID
	slots  uint64   // the number of slots in the file
	free   []uint64 // a stack of the free slots' numbers
	serial uint64   // the highest serial number of a record
	buf    []byte
}

// reserve gives r its slots. The file grows by pages of zeros, so that a slot can be written and erased on a full file system.
func (x *indexFile) reserve(r *record) error {
	x.buf = r.append(x.buf[:0])
	n := int(ceil(uint64(len(x.buf)), slotPayload))
	for len(x.free) < n {
		if _, err := x.file.WriteAt(zeroPage[:], int64(x.slots*slotBytes)); err != nil {
			return err
		}
		x.slots += slotsPerPage
		for i := range uint64(slotsPerPage) {
			x.free = append(x.free, x.slots-1-i)
		}
	}
	x.serial++
	r.serial, r.slots = x.serial, slices.Clone(x.free[len(x.free)-n:])
	x.free = x.free[:len(x.free)-n]
	return nil
}

// write fills the slots of r.
func (x *indexFile) write(r *record) error {
	x.buf = r.append(x.buf[:0])
	slot := make([]byte, slotBytes)
	for part, number := range r.slots {
		clear(slot)
		le.PutUint64(slot[4:], r.serial)
		le.PutUint16(slot[12:], uint16(part))
		le.PutUint16(slot[14:], uint16(len(r.slots)))
		copy(slot[slotHeader:], x.buf[part*slotPayload:])
		le.PutUint32(slot, slotSum(x.volume, number, slot))
		if err := x.writeSlot(number, slot); err != nil {
			return err
		}
	}
	return nil
}

func (x *indexFile) erase(slots []uint64) error {
	for _, number := range slots {
		if err := x.writeSlot(number, zeroPage[:slotBytes]); err != nil {
			return err
		}
	}
	return nil
}

func (x *indexFile) writeSlot(number uint64, slot []byte) error {
	at := int64(number * slotBytes)
	_, err := x.file.WriteAt(slot, at)
	if errors.Is(err, syscall.EIO) {
		// A partial write makes the kernel read the page first. If the page is unreadable, only writing the whole page succeeds.
		page, start := make([]byte, pageBytes), at&^(pageBytes-1)
		if _, unreadable := x.file.ReadAt(page, start); unreadable != nil {
			clear(page)
			copy(page[at-start:], slot)
			_, err = x.file.WriteAt(page, start)
		}
	}
	return err
}

// scan calls visit for each slot of the file, with nil if the slot is unreadable.
func (x *indexFile) scan(visit func(number uint64, slot []byte)) error {
	size, err := x.file.Size()
	if err != nil {
		return err
	}
	x.slots = ceil(uint64(size), pageBytes) * slotsPerPage
	read := func(b []byte, first uint64) bool {
		n, err := x.file.ReadAt(b, int64(first*slotBytes))
		clear(b[n:])
		return err == nil || err == io.EOF
	}
	chunk := make([]byte, 1<<20)
	for number := uint64(0); number < x.slots; {
		b := chunk[:min(uint64(len(chunk)), (x.slots-number)*slotBytes)]
		whole := read(b, number)
		for page := range slices.Chunk(b, pageBytes) {
			readable := whole || read(page, number)
			for slot := range slices.Chunk(page, slotBytes) {
				if !readable {
					slot = nil
				}
				visit(number, slot)
				number++
			}
		}
	}
	return nil
}

// load calls found for each complete record. It returns the slots that are neither free nor part of one, and how
// many of those are damaged.
func (x *indexFile) load(found func(*record)) (rejected []uint64, damaged int, err error) {
	type partial struct {
		parts [][]byte
		slots []uint64
	}
	open := map[uint64]*partial{}
	finish := func(serial uint64, b []byte, slots []uint64) {
		if r, err := decodeRecord(b); err != nil {
			rejected, damaged = append(rejected, slots...), damaged+len(slots)
		} else {
			r.serial, r.slots = serial, slots
			found(r)
		}
	}
	err = x.scan(func(number uint64, slot []byte) {
		if bytes.Equal(slot, zeroPage[:slotBytes]) {
			x.free = append(x.free, number)
			return
		}
		if slot == nil || le.Uint32(slot) != slotSum(x.volume, number, slot) {
			rejected, damaged = append(rejected, number), damaged+1
			return
		}
		serial, part, parts := le.Uint64(slot[4:]), int(le.Uint16(slot[12:])), int(le.Uint16(slot[14:]))
		x.serial = max(x.serial, serial)
		if part == 0 && parts == 1 {
			finish(serial, slot[slotHeader:], []uint64{number})
			return
		}
		p := open[serial]
		if p == nil {
			p = &partial{parts: make([][]byte, parts)}
			open[serial] = p
		}
		if part >= parts || parts != len(p.parts) || p.parts[part] != nil {
			rejected, damaged = append(rejected, number), damaged+1
			return
		}
		p.parts[part], p.slots = bytes.Clone(slot[slotHeader:]), append(p.slots, number)
		if len(p.slots) == parts {
			delete(open, serial)
			finish(serial, slices.Concat(p.parts...), p.slots)
		}
	})
	for _, p := range open {
		rejected = append(rejected, p.slots...)
	}
	slices.Reverse(x.free)
	return rejected, damaged, err
}
