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
	Job     string // scheduler.Task.Job; it is compared only if both sides have one (job.go)
}

// MaxText is the most bytes in the name of a world, or in the URL of its witness.
const MaxText = 1<<16 - 1

// encode appends the options, retain (8), and then the witness and the job, each after its length (2).
func (t *Terms) encode(b []byte) []byte {
	le := binary.LittleEndian
	b = le.AppendUint64(append(b, t.Options[:]...), uint64(t.Retain))
	for _, text := range []string{t.Witness, t.Job} {
		b = append(le.AppendUint16(b, uint16(len(text))), text...)
	}
	return b
}

// decode reads terms from the beginning of b, and returns the rest. ok is false if b is too short.
func (t *Terms) decode(b []byte) (rest []byte, ok bool) {
	if len(b) < OptionsBytes+8 {
		return nil, false
	}
	t.Options = [OptionsBytes]byte(b)
	t.Retain = int(binary.LittleEndian.Uint64(b[OptionsBytes:]))
	b = b[OptionsBytes+8:]
	for _, text := range []*string{&t.Witness, &t.Job} {
		if len(b) < 2 {
			return nil, false
		}
		end := 2 + int(binary.LittleEndian.Uint16(b))
		if len(b) < end {
			return nil, false
		}
		*text, b = string(b[2:end]), b[end:]
	}
	return b, true
}

// Mismatch is the error of a rank whose settings differ from the others', and of the ranks that cannot found a world because of that.
// Restarting them with the same settings does not help.
type Mismatch struct{ Why string }

func (e *Mismatch) Error() string { return e.Why }

// Is matches pg.ErrMismatch.
func (e *Mismatch) Is(target error) bool { return target == errs.ErrMismatch }
