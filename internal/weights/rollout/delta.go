package rollout

import (
	"encoding/binary"
	"iter"
	"math/bits"
)

// A delta lists the changed elements of a box. Each entry is a varint with the number of unchanged elements since the previous entry,
// followed by the element's new bytes. A delta is encoded on request from the new version and its Changes, so no node has to keep deltas or
// the old version.

// Changes has a bit for each element of a piece, which is set if the element differs from the previous version. Nil means unknown.
type Changes []uint64

// NewChanges returns the Changes of a piece in which nothing has changed.
func NewChanges(elements int) Changes { return make(Changes, (elements+63)/64) }

func (c Changes) set(i int) { c[i/64] |= 1 << (i % 64) }

// Diff returns the elements whose bits differ between two versions of a piece.
func Diff(old, now []byte, elementBytes int) Changes {
	c, i := NewChanges(len(now)/elementBytes), 0
	if lanes := 8 / elementBytes; 8%elementBytes == 0 { // a word at a time, without a branch for each element
		width := 8 * elementBytes
		var tops, gather uint64 // the top bit of each lane, and a factor that gathers each lane's lowest bit in the top byte
		for lane := range lanes {
			tops |= 1 << (lane*width + width - 1)
			gather |= 1 << (56 + lane - lane*width)
		}
		for element := uint(0); i+8 <= len(now); i, element = i+8, element+uint(lanes) {
			x := binary.LittleEndian.Uint64(old[i:]) ^ binary.LittleEndian.Uint64(now[i:])
			differs := (x&^tops + ^tops | x) & tops >> ((width - 1) & 63)
			c[element/64] |= differs * gather >> 56 << (element % 64)
		}
	}
	for ; i < len(now); i++ {
		if old[i] != now[i] {
			c.set(i / elementBytes)
		}
	}
	return c
}

// Dense reports whether a delta of the whole piece could not be smaller than the piece.
func (c Changes) Dense(elementBytes, pieceBytes int) bool {
	changed := 0
	for _, word := range c {
		changed += bits.OnesCount64(word)
	}
	return changed*(elementBytes+1) >= pieceBytes
}

// Delta encodes the delta of a box, run by run.
type Delta struct {
	Bytes []byte
	next  int // the index in the box that follows the last changed element
}

// Add appends the changed elements of a run. r.From indexes piece and c, and r.To indexes the box. It gives up and returns false if c is
// nil, or once the delta has limit bytes.
func (d *Delta) Add(piece []byte, c Changes, elementBytes int, r Run, limit int) bool {
	if c == nil {
		return false
	}
	for i := r.From; i < r.From+r.N && len(d.Bytes) < limit; {
		word := c[i/64] >> (i % 64)
		if word == 0 {
			i += 64 - i%64
			continue
		}
		i += bits.TrailingZeros64(word)
		if i < r.From+r.N {
			at := r.To + i - r.From
			d.Bytes = append(binary.AppendUvarint(d.Bytes, uint64(at-d.next)), piece[i*elementBytes:][:elementBytes]...)
			d.next = at + 1
			i++
		}
	}
	return len(d.Bytes) < limit
}

// Apply writes the delta of a box into a piece, and marks the changed elements in c. In each run, From indexes the box and To the piece.
func Apply(delta, piece []byte, c Changes, elementBytes int, runs iter.Seq[Run]) error {
	next := 0
	for r := range runs {
		for len(delta) > 0 {
			gap, n := binary.Uvarint(delta)
			if n <= 0 || gap > maxElements || len(delta) < n+elementBytes {
				return ErrMalformed
			}
			at := next + int(gap)
			if at >= r.From+r.N {
				break
			}
			i := r.To + at - r.From
			copy(piece[i*elementBytes:], delta[n:n+elementBytes])
			c.set(i)
			delta, next = delta[n+elementBytes:], at+1
		}
	}
	if len(delta) > 0 {
		return ErrMalformed
	}
	return nil
}
