package disk

import (
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/slab"
)

// recordTable holds the records of a volume outside Go's heap, because a disk can have tens of millions. An entry
// has the record's serial number, the number of its slots, those slots, and the record as the index encodes it.
// It is not safe for concurrent use.
type recordTable struct {
	slab.Table[protocol.PieceID]
	scratch []byte
}

const entryHeader = 10

func (t *recordTable) add(r *record) {
	b := le.AppendUint16(le.AppendUint64(t.scratch[:0], r.serial), uint16(len(r.slots)))
	for _, number := range r.slots {
		b = le.AppendUint64(b, number)
	}
	t.scratch = r.append(b)
	t.Set(r.piece.PieceID, t.scratch)
}

// find returns a copy of a piece's record, or nil.
func (t *recordTable) find(id protocol.PieceID) *record {
	b, ok := t.Get(id)
	if !ok {
		return nil
	}
	slots := make([]uint64, le.Uint16(b[8:]))
	for i := range slots {
		slots[i] = le.Uint64(b[entryHeader+8*i:])
	}
	r, err := decodeRecord(b[entryHeader+8*len(slots):])
	if err != nil {
		return nil // as after a restart; add is given only valid records
	}
	r.serial, r.slots = le.Uint64(b), slots
	return r
}

// has reports whether r is still the record of its piece.
func (t *recordTable) has(r *record) bool {
	b, ok := t.Get(r.piece.PieceID)
	return ok && le.Uint64(b) == r.serial
}
