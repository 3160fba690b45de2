// Package experts describes which experts each rank must have loaded, and decides what a replacement still
// has to load. It has no clocks, locks or I/O.
package experts

import (
	"errors"
	"maps"
	"slices"

	"github.com/serry-project/serry/internal/base/codec"
)

// Table has the experts of each rank of a group, under the names that the program has given to its weights.
type Table map[string][][]int

// Share has the experts of one rank, by name. Each list is ascending.
type Share map[string][]int

// Of returns the share of a rank of the group. A rank beyond a placement has no experts of it.
func (t Table) Of(rank int) Share {
	s := Share{}
	for name, ranks := range t {
		s[name] = nil
		if rank < len(ranks) {
			s[name] = ranks[rank]
		}
	}
	return s
}

// Outdated returns, in order, the names for which wanted has other experts than s.
func (s Share) Outdated(wanted Share) (names []string) {
	for name, experts := range wanted {
		if have, ok := s[name]; !ok || !slices.Equal(have, experts) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// Encode returns the bytes that ParseTable reads. An empty table has none.
func (t Table) Encode() []byte {
	var e codec.Encoder
	for _, name := range slices.Sorted(maps.Keys(t)) {
		e.Text(name)
		e.U32(uint32(len(t[name])))
		for _, experts := range t[name] {
			e.U32(uint32(len(experts)))
			for _, id := range experts {
				e.U32(uint32(id))
			}
		}
	}
	return e
}

var errEncoding = errors.New("cannot decode the members' experts: run the same serry release on all ranks")

// ParseTable reads the result of Table.Encode.
func ParseTable(b []byte) (Table, error) {
	if len(b) == 0 {
		return nil, nil
	}
	t, d := Table{}, codec.Decoder{Rest: b}
	for len(d.Rest) > 0 {
		name := d.Text()
		var ranks [][]int
		for n := d.U32(); n > 0 && !d.Bad; n-- {
			var experts []int
			for k := d.U32(); k > 0 && !d.Bad; k-- {
				experts = append(experts, int(d.U32()))
			}
			ranks = append(ranks, experts)
		}
		if d.Bad {
			return nil, errEncoding
		}
		t[name] = ranks
	}
	return t, nil
}

// Answer is what a process tells a replacement that has not asked for admission yet.
type Answer struct {
	Member bool     // false: the process is not a member, and the other fields are empty
	Others [][]byte // if asked for, the addresses of all members but the replacement's predecessor
	Share  Share    // the replacement's experts, in the groups that this member is in
}

// Encode returns the bytes that ParseAnswer reads.
func (a Answer) Encode() []byte {
	var e codec.Encoder
	e.Bool(a.Member)
	e.U32(uint32(len(a.Others)))
	for _, addr := range a.Others {
		e.Bytes(addr)
	}
	t := Table{}
	for name, experts := range a.Share {
		t[name] = [][]int{experts}
	}
	return append(e, t.Encode()...)
}

// ParseAnswer reads the result of Answer.Encode. The addresses refer to b.
func ParseAnswer(b []byte) (Answer, error) {
	d := codec.Decoder{Rest: b}
	a := Answer{Member: d.Bool()}
	for n := d.U32(); n > 0 && !d.Bad; n-- {
		a.Others = append(a.Others, d.Bytes())
	}
	t, err := ParseTable(d.Rest)
	if d.Bad || err != nil {
		return Answer{}, errEncoding
	}
	a.Share = t.Of(0)
	return a, nil
}
