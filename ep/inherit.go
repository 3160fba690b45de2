package ep

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/codec"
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

func (l *inheritance) encode() []byte {
	var e codec.Encoder
	for _, f := range l.fields[:nFields-1] {
		e.U64(f.value)
	}
	p := l.placement.Load()
	e.U32(uint32(p.Experts))
	e.U32(uint32(p.Ranks))
	e.Bool(p.Spread)
	e.Bool(p.Partial)
	e.U64(p.Version)
	e.Bool(p.PrimaryOnly)
	putLists(&e, p.Replicas)
	e.U32(uint32(len(p.Hosts)))
	for _, host := range p.Hosts {
		e.U64(host)
	}
	for _, word := range p.Drained {
		e.U64(word)
	}
	e.U32(uint32(len(p.Shares)))
	putLists(&e, p.Shares)
	return append(e, *l.attached.Load()...)
}

// putLists encodes a number for each replica of each expert.
func putLists(e *codec.Encoder, lists [][]int) {
	for _, list := range lists {
		e.U32(uint32(len(list)))
		for _, x := range list {
			e.U32(uint32(x))
		}
	}
}

func getLists(d *codec.Decoder, experts int) (lists [][]int) {
	for len(lists) < experts && !d.Bad {
		var list []int
		for n := min(d.U32(), route.MaxRanks+1); n > 0 && !d.Bad; n-- {
			list = append(list, int(d.U32()))
		}
		lists = append(lists, list)
	}
	return lists
}

// inherited is a decoded inheritance.
type inherited struct {
	fields    [nFields - 1]uint64
	placement *route.Placement
	attached  []byte
}

func parseInheritance(b []byte) (x inherited, err error) {
	d := codec.Decoder{Rest: b}
	for i := range x.fields {
		x.fields[i] = d.U64()
	}
	p := &route.Placement{Experts: int(d.U32()), Ranks: int(d.U32()), Spread: d.Bool(), Partial: d.Bool(), Version: d.U64(), PrimaryOnly: d.Bool()}
	p.Replicas = getLists(&d, p.Experts)
	for n := min(d.U32(), route.MaxRanks+1); n > 0 && !d.Bad; n-- {
		p.Hosts = append(p.Hosts, d.U64())
	}
	for i := range p.Drained {
		p.Drained[i] = d.U64()
	}
	p.Shares = getLists(&d, int(d.U32()))
	if d.Bad {
		return x, errors.New("it is cut short")
	}
	x.placement, x.attached = p, d.Rest
	return x, p.Validate()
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
	for i, theirs := range x.fields {
		if mine[i].value != theirs {
			return x, &ErrMismatch{Rank: g.Rank(), Field: mine[i].name, Theirs: mine[i].value, Want: theirs}
		}
	}
	// if the group has grown, the inherited placement is outdated, and the members are about to set a new one too
	if cfg.Placement == nil && x.placement.Ranks == g.Size() {
		cfg.Placement = x.placement
	}
	return x, nil
}
