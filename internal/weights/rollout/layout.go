package rollout

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/serry-project/serry/internal/base/codec"
)

// Limits of a Slice.
const (
	maxElements     = 1 << 40
	maxElementBytes = 16
)

// Slice is the part of a named tensor that a node has.
type Slice struct {
	Name, Type   string
	ElementBytes int
	Shape        []int // the shape of the whole tensor
	Box          Box
	TiedTo       string // the name of a tensor that has the same elements in this box, or empty
}

// Bytes returns the size of the slice's memory.
func (s *Slice) Bytes() int { return s.Box.Len() * s.ElementBytes }

// Describe names a box of the tensor, as in "w"[0:4, 8:16].
func (s *Slice) Describe(b Box) string {
	var ranges []string
	for d := range s.Shape {
		ranges = append(ranges, fmt.Sprintf("%d:%d", b.Lo[d], b.Hi[d]))
	}
	return fmt.Sprintf("%q[%s]", s.Name, strings.Join(ranges, ", "))
}

// Check returns an error if the slice is invalid.
func (s *Slice) Check() error {
	elements := 1.0
	for _, n := range s.Shape {
		elements *= float64(max(n, 1))
	}
	switch {
	case s.Name == "":
		return errors.New("a tensor has no name")
	case s.ElementBytes < 1 || s.ElementBytes > maxElementBytes:
		return fmt.Errorf("tensor %q has elements of %d bytes: want 1 to %d", s.Name, s.ElementBytes, maxElementBytes)
	case len(s.Shape) > MaxDims || elements > maxElements:
		return fmt.Errorf("tensor %q has the shape %v: want at most %d dimensions and 2^40 elements", s.Name, s.Shape, MaxDims)
	case !NewBox(nil, s.Shape).Contains(s.Box):
		return fmt.Errorf("the slice %s is outside the tensor's shape %v", s.Describe(s.Box), s.Shape)
	}
	return nil
}

func (s *Slice) sameTensor(o *Slice) bool {
	return s.Type == o.Type && s.ElementBytes == o.ElementBytes && slices.Equal(s.Shape, o.Shape)
}

// Layout is the immutable list of one node's slices. It may have several slices of one tensor.
type Layout struct {
	Slices  []Slice
	Encoded []byte
	ID      uint64 // equal for equal layouts
	byName  map[string][]int
}

// NewLayout validates the slices, and returns a layout that takes ownership of list.
func NewLayout(list []Slice) (*Layout, error) {
	l := &Layout{Slices: list, byName: map[string][]int{}}
	var e codec.Encoder
	for i := range list {
		s := &list[i]
		if err := s.Check(); err != nil {
			return nil, err
		}
		if others := l.byName[s.Name]; others != nil && !s.sameTensor(&list[others[0]]) {
			return nil, fmt.Errorf("two slices of tensor %q differ in its type or shape", s.Name)
		}
		l.byName[s.Name] = append(l.byName[s.Name], i)
		e.Text(s.Name)
		e.Text(s.Type)
		e.Text(s.TiedTo)
		e.U8(uint8(s.ElementBytes))
		e.U8(uint8(len(s.Shape)))
		for d, n := range s.Shape {
			putInts(&e, n, s.Box.Lo[d], s.Box.Hi[d])
		}
	}
	l.Encoded, l.ID = e, xxhash.Sum64(e)
	return l, nil
}

// ParseLayout reads Layout.Encoded.
func ParseLayout(b []byte) (*Layout, error) {
	var list []Slice
	for d := (codec.Decoder{Rest: b}); len(d.Rest) > 0; {
		s := Slice{Name: d.Text(), Type: d.Text(), TiedTo: d.Text(), ElementBytes: int(d.U8()), Shape: make([]int, d.U8()), Box: NewBox(nil, nil)}
		for i := range min(len(s.Shape), MaxDims) {
			s.Shape[i], s.Box.Lo[i], s.Box.Hi[i] = int(d.U64()), int(d.U64()), int(d.U64())
		}
		list = append(list, s)
		if d.Bad {
			return nil, ErrMalformed
		}
	}
	return NewLayout(list)
}

// Source returns the index of the slice whose memory slice i uses. That is i, unless slice i is tied to another slice with the same box.
func (l *Layout) Source(i int) int {
	s := &l.Slices[i]
	for _, j := range l.byName[s.TiedTo] {
		if o := &l.Slices[j]; o.TiedTo == "" && o.Box == s.Box && s.sameTensor(o) {
			return j
		}
	}
	return i
}

// Tie returns a copy of l in which slices of different tensors are tied if they have the same non-zero address, box, type and shape.
func (l *Layout) Tie(addresses []uint64) (*Layout, error) {
	list, first := slices.Clone(l.Slices), map[uint64]int{}
	for i := range list {
		s := &list[i]
		s.TiedTo = ""
		if j, ok := first[addresses[i]]; !ok {
			first[addresses[i]] = i
		} else if o := &list[j]; addresses[i] != 0 && o.Name != s.Name && o.Box == s.Box && s.sameTensor(o) {
			s.TiedTo = o.Name
		}
	}
	return NewLayout(list)
}

// Piece is the unit that is fetched, verified and passed on: a box that is contiguous in the memory of one slice.
type Piece struct {
	Slice         int
	Box           Box
	Offset, Bytes int // its byte range in the slice's memory
}

// Pieces holds the pieces of a layout, in memory order.
type Pieces struct {
	*Layout
	All   []Piece
	first []int // the index in All of each slice's first piece, followed by len(All)
}

// Cut divides a layout into pieces of at most the given size in bytes. Nodes with equal slices get equal pieces. A slice that uses another
// slice's memory (see Source) has no pieces.
func Cut(l *Layout, bytes int) *Pieces {
	p := &Pieces{Layout: l, first: []int{0}}
	for i, s := range l.Slices {
		if l.Source(i) == i {
			for _, box := range s.Box.cut(max(bytes/s.ElementBytes, 1)) {
				p.All = append(p.All, Piece{i, box, s.Box.index(box.Lo) * s.ElementBytes, box.Len() * s.ElementBytes})
			}
		}
		p.first = append(p.first, len(p.All))
	}
	return p
}

// Overlapping returns the indices of a slice's pieces that overlap b, in order. b must lie inside the slice.
func (p *Pieces) Overlapping(slice int, b Box) (pieces []int) {
	s, first := &p.Slices[slice], p.first[slice]
	own, last := p.All[first:p.first[slice+1]], b.Hi
	for d := range last {
		last[d]--
	}
	i, _ := slices.BinarySearchFunc(own, s.Box.index(b.Lo)*s.ElementBytes, func(x Piece, at int) int { return cmp.Compare(x.Offset+x.Bytes-1, at) })
	for end := s.Box.index(last) * s.ElementBytes; i < len(own) && own[i].Offset <= end; i++ {
		if own[i].Box.Intersect(b).Len() > 0 {
			pieces = append(pieces, first+i)
		}
	}
	return pieces
}

// Order returns the indices of the pieces in the order in which to fetch them. All nodes use the same order of tensors, so that a node
// rarely waits long for a piece that its source is still fetching.
func (p *Pieces) Order() []int {
	order := make([]int, len(p.All))
	for i := range order {
		order[i] = i
	}
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(p.Slices[p.All[a].Slice].Name, p.Slices[p.All[b].Slice].Name) })
	return order
}
