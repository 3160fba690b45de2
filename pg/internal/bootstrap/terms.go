package bootstrap

import (
	"encoding/binary"

	"github.com/serry-project/serry/pg/internal/errs"
)

// OptionsBytes is the size of the encoded options of a group.
const OptionsBytes = 26

// Terms are the settings that must be equal on all ranks of a world. A rank with different ones would wait for bytes that never come, or
// discard a result that others still need. The first founder's terms apply to all ranks. Checksums are not included, because each link
// negotiates them.
type Terms struct {
	Options [OptionsBytes]byte // the options of the world's group, as package pg encodes them
	Retain  int
	Witness string // the witness's URL in the form that witness.Shared returns; empty if there is none
}

// termsBytes is the size of encoded terms without a witness: options, retain (8), length of the witness (2).
const termsBytes = OptionsBytes + 10

func (t *Terms) encode(b []byte) []byte {
	le := binary.LittleEndian
	b = le.AppendUint64(append(b, t.Options[:]...), uint64(t.Retain))
	return append(le.AppendUint16(b, uint16(len(t.Witness))), t.Witness...)
}

// decode reads terms from the beginning of b, and returns the rest. ok is false if b is too short.
func (t *Terms) decode(b []byte) (rest []byte, ok bool) {
	if len(b) < termsBytes {
		return nil, false
	}
	t.Options = [OptionsBytes]byte(b)
	t.Retain = int(binary.LittleEndian.Uint64(b[OptionsBytes:]))
	n := int(binary.LittleEndian.Uint16(b[OptionsBytes+8:]))
	b = b[termsBytes:]
	if len(b) < n {
		return nil, false
	}
	t.Witness = string(b[:n])
	return b[n:], true
}

// Mismatch is the error of a rank whose settings differ from the others', and of the ranks that cannot found a world because of that.
// Restarting them with the same settings does not help.
type Mismatch struct{ Why string }

func (e *Mismatch) Error() string { return e.Why }

// Is matches pg.ErrMismatch.
func (e *Mismatch) Is(target error) bool { return target == errs.ErrMismatch }
