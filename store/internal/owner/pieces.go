package owner

import (
	"bytes"
	"cmp"
	"iter"
	"slices"
	"sync"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/slab"
)

// pieceTable describes the pieces in a memory segment, outside Go's heap. The zero value is an empty table. It has
// its own lock, because fetches add to it without the tier's.
type pieceTable struct {
	mu      sync.Mutex
	encoded slab.Table[protocol.PieceID]
}

func decodePiece(encoded []byte) protocol.Piece {
	return protocol.DecodePiece(&codec.Decoder{Rest: encoded})
}

// set copies the encoded description of a piece, and replaces any earlier one.
func (t *pieceTable) set(id protocol.PieceID, encoded []byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.encoded.Set(id, encoded)
}

func (t *pieceTable) remove(id protocol.PieceID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.encoded.Delete(id)
}

// clear empties the table, and frees its memory.
func (t *pieceTable) clear() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.encoded.Clear()
}

func (t *pieceTable) len() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.encoded.Len()
}

// find returns the description of a piece. The caller owns its names.
func (t *pieceTable) find(id protocol.PieceID) (protocol.Piece, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	b, ok := t.encoded.Get(id)
	if !ok {
		return protocol.Piece{}, false
	}
	return decodePiece(bytes.Clone(b)), true
}

// visit calls fn for each piece, with the table locked. fn must not keep the piece's names.
func (t *pieceTable) visit(fn func(protocol.Piece)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, b := range t.encoded.All() {
		fn(decodePiece(b))
	}
}

// byOffset yields the pieces that are there when it begins and that still are. The caller owns their names.
func (t *pieceTable) byOffset() iter.Seq[protocol.Piece] {
	return func(yield func(protocol.Piece) bool) {
		type entry struct {
			version       uint64
			index, offset uint32 // a segment has at most 4 GiB
		}
		entries := make([]entry, 0, t.len())
		t.visit(func(p protocol.Piece) { entries = append(entries, entry{p.Version, p.Index, uint32(p.Offset)}) })
		slices.SortFunc(entries, func(a, b entry) int { return cmp.Compare(a.offset, b.offset) })
		for _, e := range entries {
			p, ok := t.find(protocol.PieceID{Version: e.version, Index: e.index})
			if ok && !yield(p) {
				return
			}
		}
	}
}
