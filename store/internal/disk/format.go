package disk

import (
	"encoding/binary"
	"errors"

	"github.com/serry-project/serry/internal/base/wire"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
)

const (
	formatVersion = 1
	magic         = "serry volume"

	volumeName = "serry.volume"
	indexName  = "serry.index"
	dataName   = "serry.data"

	pageBytes   = 4096
	blockBytes  = 64 << 10
	slotBytes   = 512
	slotHeader  = 16
	slotPayload = slotBytes - slotHeader
	recordFixed = 48
)

// Slack is how many bytes a buffer for Read needs beyond the range, which is widened to whole blocks.
const Slack = 2 * blockBytes

var le = binary.LittleEndian

// pins maps the number that is stored on disk to its pin.
var pins = [...]info.Pin{info.NoPin, info.SoftPin, info.HardPin}

func ceil(n, unit uint64) uint64 { return (n + unit - 1) / unit }

// Footprint returns how much of a volume's capacity a piece uses. keyBytes is the length of its tenant and key together. The result allows
// for the worst fragmentation, so a Put succeeds whenever the footprints fit.
func Footprint(keyBytes int, length uint64) uint64 {
	pages := ceil(length, pageBytes)
	record := recordFixed + uint64(keyBytes) + 8*pages + 4*ceil(length, blockBytes)
	return pages*pageBytes + ceil(record, slotPayload)*slotBytes
}

// identity is the content of serry.volume.
type identity struct {
	generation uint64
	id, pool   protocol.ID
}

func (i identity) encode() []byte {
	b := make([]byte, pageBytes)
	copy(b[4:], magic)
	le.PutUint32(b[16:], formatVersion)
	le.PutUint64(b[20:], i.generation)
	copy(b[28:], i.id[:])
	copy(b[44:], i.pool[:])
	le.PutUint32(b, wire.Checksum(0, b[4:slotBytes]))
	return b
}

// decodeIdentity reads one copy of the identity. version is 0 if the magic is missing, and valid is true if the checksum matches.
func decodeIdentity(b []byte) (i identity, version uint32, valid bool) {
	if len(b) < slotBytes || string(b[4:16]) != magic {
		return i, 0, false
	}
	i = identity{le.Uint64(b[20:]), protocol.ID(b[28:44]), protocol.ID(b[44:60])}
	return i, le.Uint32(b[16:]), le.Uint32(b) == wire.Checksum(0, b[4:slotBytes])
}

// extent is a run of pages in serry.data.
type extent struct{ first, pages uint64 }

func (e extent) end() uint64 { return e.first + e.pages }

// record describes a stored piece. Only the index touches serial and slots; the rest never changes.
type record struct {
	piece   protocol.Piece
	extents []extent
	sums    []uint32
	serial  uint64
	slots   []uint64
}

func (r *record) footprint() uint64 {
	return Footprint(len(r.piece.Tenant)+len(r.piece.Key), r.piece.Bytes())
}

func validPiece(p *protocol.Piece) bool {
	return p.Valid() && int(p.Index) < p.Stripes() && p.Bytes() > 0 && p.Bytes() <= protocol.MaxStripe && p.Version != 0 &&
		len(p.Key) > 0 && len(p.Key) <= protocol.MaxKey && len(p.Tenant) <= protocol.MaxName &&
		p.Replicas > 0 && max(p.Replicas, p.DeviceReplicas) <= protocol.MaxReplicas && storedPin(p.Pin) < len(pins)
}

func storedPin(p info.Pin) (n int) {
	for n < len(pins) && pins[n] != p {
		n++
	}
	return n
}

func (r *record) append(b []byte) []byte {
	p := &r.piece
	b = le.AppendUint32(le.AppendUint64(b, p.Version), p.Index)
	b = le.AppendUint64(le.AppendUint64(le.AppendUint64(b, p.Size), p.Stripe), p.Group)
	b = le.AppendUint32(append(b, p.Replicas|p.DeviceReplicas<<4, uint8(storedPin(p.Pin))), p.PinSeconds)
	for _, n := range [...]int{len(p.Tenant), len(p.Key), len(r.extents)} {
		b = le.AppendUint16(b, uint16(n))
	}
	b = append(append(b, p.Tenant...), p.Key...)
	for _, e := range r.extents {
		b = le.AppendUint64(b, e.first<<16|e.pages)
	}
	for _, sum := range r.sums {
		b = le.AppendUint32(b, sum)
	}
	return b
}

var errRecord = errors.New("malformed record")

// decodeRecord reads a record, which may be followed by padding. The result does not point into b.
func decodeRecord(b []byte) (*record, error) {
	if len(b) < recordFixed || int(b[37]) >= len(pins) {
		return nil, errRecord
	}
	r := &record{}
	p := &r.piece
	p.Version, p.Index, p.Size, p.Stripe, p.Group = le.Uint64(b), le.Uint32(b[8:]), le.Uint64(b[12:]), le.Uint64(b[20:]), le.Uint64(b[28:])
	p.Replicas, p.DeviceReplicas, p.Pin, p.PinSeconds = b[36]&15, b[36]>>4, pins[b[37]], le.Uint32(b[38:])
	tenant, key, extents := int(le.Uint16(b[42:])), int(le.Uint16(b[44:])), int(le.Uint16(b[46:]))
	b = b[recordFixed:]
	if len(b) < tenant+key {
		return nil, errRecord
	}
	p.Tenant, p.Key = cloneNames(b[:tenant], b[tenant:tenant+key])
	b = b[tenant+key:]
	if !validPiece(p) || uint64(len(b)) < 8*uint64(extents)+4*ceil(p.Bytes(), blockBytes) {
		return nil, errRecord
	}
	r.extents, r.sums = make([]extent, extents), make([]uint32, ceil(p.Bytes(), blockBytes))
	var pages uint64
	for i := range r.extents {
		word := le.Uint64(b[8*i:])
		r.extents[i] = (extent{word >> 16, word & 0xffff})
		if r.extents[i].pages == 0 {
			return nil, errRecord
		}
		pages += r.extents[i].pages
	}
	if pages != ceil(p.Bytes(), pageBytes) {
		return nil, errRecord
	}
	for i := range r.sums {
		r.sums[i] = le.Uint32(b[8*extents+4*i:])
	}
	p.Checksum = r.sums[len(r.sums)-1]
	return r, nil
}

// cloneNames copies a tenant and a key into one allocation.
func cloneNames(tenant, key []byte) ([]byte, []byte) {
	b := append(append(make([]byte, 0, len(tenant)+len(key)), tenant...), key...)
	return b[:len(tenant):len(tenant)], b[len(tenant):]
}

// slotSum returns the checksum of a slot. It covers the volume's ID and the slot's number, so a slot that is copied elsewhere is invalid.
func slotSum(volume protocol.ID, number uint64, slot []byte) uint32 {
	var place [24]byte
	copy(place[:], volume[:])
	le.PutUint64(place[16:], number)
	return wire.Checksum(wire.Checksum(0, place[:]), slot[4:slotBytes])
}
