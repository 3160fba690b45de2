package raw

import (
	"bytes"
	"encoding/binary"
	"fmt"

	"github.com/serry-project/serry/internal/base/wire"
)

const (
	formatVersion = 1
	magic         = "serry device"

	pageBytes   = 4096
	sealedBytes = 512
	textBytes   = 64
	recordAt    = 64 << 10 // the offset of the owner's record; far from the label, so that no cached page spans both

	// HeaderBytes is the size of the header with the label and the owner's record. The rest of a device belongs to the caller.
	HeaderBytes = 128 << 10
	// EdgeBytes is how much at each end of a device must be blank before it is formatted. File systems, partition tables, LVM and RAID
	// keep their signatures there.
	EdgeBytes = 1 << 20
	// MinBytes is the size of the smallest device.
	MinBytes = 4 << 20
)

var le = binary.LittleEndian

// Kind says what a device is used for.
type Kind uint32

// The kinds.
const (
	Volume Kind = 1 + iota
	Memory
)

func (k Kind) String() string {
	if k == Memory {
		return "memory"
	}
	return "a disk"
}

// label marks a device as formatted by serry. size is its size at that time, and index is the length of a volume's index.
type label struct {
	kind        Kind
	size, index uint64
}

func seal(b []byte) { le.PutUint32(b, wire.Checksum(0, b[4:sealedBytes])) }

func sealed(b []byte) bool { return le.Uint32(b) == wire.Checksum(0, b[4:sealedBytes]) }

func (l label) encode(b []byte) {
	clear(b)
	copy(b[4:], magic)
	le.PutUint32(b[16:], formatVersion)
	le.PutUint32(b[20:], uint32(l.kind))
	le.PutUint64(b[24:], l.size)
	le.PutUint64(b[32:], l.index)
	seal(b)
}

// decodeLabel reads one copy of the label. found is false if it is absent or damaged.
func decodeLabel(b []byte) (l label, found bool, err error) {
	if string(b[4:16]) != magic || !sealed(b) {
		return l, false, nil
	}
	if version := le.Uint32(b[16:]); version != formatVersion {
		return l, false, fmt.Errorf("it has format version %d, and this release reads version %d; use a newer serry", version, formatVersion)
	}
	l = label{Kind(le.Uint32(b[20:])), le.Uint64(b[24:]), le.Uint64(b[32:])}
	return l, (l.kind == Volume || l.kind == Memory) && l.size >= MinBytes && l.index <= l.size, nil
}

// record names an owner. The zero record stands for none.
type record struct {
	token                     [16]byte
	beat                      uint64
	pid                       uint32
	host, machine, boot, lock string
}

func (r record) String() string { return fmt.Sprintf("process %d on %q", r.pid, r.host) }

func (r record) encode(b []byte) {
	clear(b)
	if r == (record{}) {
		return
	}
	copy(b[4:], r.token[:])
	le.PutUint64(b[20:], r.beat)
	le.PutUint32(b[28:], r.pid)
	for i, text := range []string{r.host, r.machine, r.boot, r.lock} {
		copy(b[32+i*textBytes:][:textBytes], text)
	}
	seal(b)
}

// decodeRecord reads an owner's record. It returns the zero record if the checksum does not match.
func decodeRecord(b []byte) (r record) {
	if !sealed(b) {
		return r
	}
	r.token, r.beat, r.pid = [16]byte(b[4:20]), le.Uint64(b[20:]), le.Uint32(b[28:])
	for i, text := range []*string{&r.host, &r.machine, &r.boot, &r.lock} {
		*text = string(bytes.TrimRight(b[32+i*textBytes:][:textBytes], "\x00"))
	}
	return r
}

// blank reports whether b looks like a new or erased device: all bits are 0, or all are 1.
func blank(b []byte) bool { return (b[0] == 0 || b[0] == 0xff) && bytes.Count(b, b[:1]) == len(b) }
