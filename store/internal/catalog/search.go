package catalog

import (
	"regexp"
	"slices"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/ledger"
)

// searchStep is how many objects one step of a search visits. It is small, because other calls wait during a step.
const searchStep = 256

// Search finds the keys of a tenant that match a pattern. Matching can be slow, so Collect only copies keys while the catalog is locked,
// and Match compares them without the lock.
type Search struct {
	c         *Catalog
	tenant    string
	pattern   *regexp.Regexp
	prefilter func(key []byte) bool
	selects   func(*object) bool
	cursor    ref
	done      bool

	found   []candidate // the remaining candidates; a part of buffer
	matched int         // how many at the start of found are known to match
	buffer  []candidate
	keys    []byte // the bytes of the candidates' keys
}

// candidate is a copy of an object's description, because the object may be freed before its key is matched.
type candidate struct {
	key           Key
	size, version uint64
	pin           info.Pin
	wanted        uint8
}

// NewSearch begins a search of the complete objects. cursor is 0, or the Cursor of an earlier search.
func (c *Catalog) NewSearch(tenant string, pattern *regexp.Regexp, cursor uint64) *Search {
	return &Search{
		c: c, tenant: tenant, pattern: pattern, prefilter: ledger.Prefilter(pattern), cursor: ref(min(max(cursor, 1), uint64(c.objects.End()))),
		selects: func(o *object) bool { return o.state == complete },
	}
}

// Collect replaces the candidates with the next ones, and reports whether they are the last.
func (s *Search) Collect() (done bool) {
	c, t := s.c, s.c.byName[s.tenant]
	s.buffer, s.keys = s.buffer[:0], s.keys[:0]
	for end := min(s.cursor+searchStep, c.objects.End()); t != nil && s.cursor < end; s.cursor++ {
		o := c.objects.At(s.cursor)
		if o.tenant != t.id || !s.selects(o) || !s.prefilter(c.key(o)) {
			continue
		}
		s.keys = append(s.keys, c.key(o)...)
		key := Key{Bytes: s.keys[len(s.keys)-int(o.keyBytes):], Hash: o.hash}
		s.buffer = append(s.buffer, candidate{key, o.size, o.version, o.pin, o.wanted})
	}
	s.found, s.matched, s.done = s.buffer, 0, t == nil || s.cursor >= c.objects.End()
	return s.done
}

// Match drops the candidates that do not match.
func (s *Search) Match() {
	if s.matched == 0 {
		s.found = slices.DeleteFunc(s.found, func(x candidate) bool { return !s.pattern.Match(x.key.Bytes) })
		s.matched = len(s.found)
	}
}

// AppendObjects appends the objects that have matched.
func (s *Search) AppendObjects(objects []info.Object) []info.Object {
	for _, x := range s.found[:s.matched] {
		objects = append(objects, info.Object{
			Tenant: s.tenant, Key: string(x.key.Bytes), Size: int64(x.size), Version: x.version, Pin: x.pin, Replicas: int(x.wanted),
		})
	}
	return objects
}

// Cursor returns the position from which another search can continue this one, or 0 if it has ended.
func (s *Search) Cursor() uint64 {
	if s.done {
		return 0
	}
	return uint64(s.cursor)
}
