package ep

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/pg"
)

// inheritance is the state of a Buffer from New that the members pass to a replacement: the configuration, the current placement, and
// the caller's attached bytes. The world encodes it on another goroutine during a Boundary, so the fields that change are atomic.
type inheritance struct {
	root      *Buffer // the Buffer that New returned, as opposed to derived ones
	fields    [nFields]field
	placement atomic.Pointer[route.Placement]
	attached  atomic.Pointer[[]byte]
}

func newInheritance(b *Buffer, from inherited) *inheritance {
	l := &inheritance{root: b, fields: b.cfg.fields()}
	l.placement.Store(b.cfg.Placement)
	l.attached.Store(&from.attached)
	return l
}

// Attach sets the bytes that Attached returns, both on this rank and on a replacement that later takes over this Buffer. Use it for state
// that a replacement needs beyond the Config, such as the placements of derived Buffers. All ranks must attach the same bytes between the
// same two Boundaries. The bytes count towards pg.MaxAttach. On a Buffer from Open, Attach does nothing.
func (b *Buffer) Attach(state []byte) {
	if b.inheritance != nil {
		state = slices.Clone(state)
		b.inheritance.attached.Store(&state)
	}
}

// Attached returns the bytes of the last Attach. Until a replacement calls Attach itself, it gets the bytes that the other ranks had
// attached.
func (b *Buffer) Attached() []byte {
	if b.inheritance == nil {
		return nil
	}
	return slices.Clone(*b.inheritance.attached.Load())
}

// inherited is an inheritance as it travels: in JSON, followed by the attached bytes.
type inherited struct {
	Fields    [nFields - 1]uint64
	Placement *route.Placement
	attached  []byte
}

func (l *inheritance) encode() []byte {
	x := inherited{Placement: l.placement.Load()}
	for i := range x.Fields {
		x.Fields[i] = l.fields[i].value
	}
	text, _ := json.Marshal(x) // it has only integers and booleans
	return append(text, *l.attached.Load()...)
}

func parseInheritance(b []byte) (x inherited, err error) {
	d := json.NewDecoder(bytes.NewReader(b))
	if err := d.Decode(&x); err != nil {
		return x, err
	}
	x.attached = b[d.InputOffset():]
	return x, x.Placement.Validate()
}

// inherit decodes the members' state on a replacement, and checks that cfg matches it. If cfg has no placement, it gets theirs.
func inherit(state []byte, cfg *Config, g *pg.Group) (inherited, error) {
	x, err := parseInheritance(state)
	if err != nil {
		return x, fmt.Errorf("ep: cannot decode the other ranks' description of the buffer (%w): run the same serry release on all ranks", err)
	}
	if err := cfg.Validate(g.Size()); err != nil {
		return x, err
	}
	mine := cfg.fields()
	for i, theirs := range x.Fields {
		if mine[i].value != theirs {
			return x, &ErrMismatch{Rank: g.Rank(), Field: mine[i].name, Theirs: mine[i].value, Want: theirs}
		}
	}
	// if the group has grown, the inherited placement is outdated, and the members are about to set a new one too
	if cfg.Placement == nil && x.Placement.Ranks == g.Size() {
		cfg.Placement = x.Placement
	}
	return x, nil
}
