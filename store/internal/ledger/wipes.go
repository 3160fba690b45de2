package ledger

import (
	"bytes"
	"cmp"
	"fmt"
	"regexp"
	"regexp/syntax"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/serry-project/serry/store/internal/protocol"
)

// Wipe is a removal by pattern. It removes all versions below Version of the tenant's keys that match Pattern.
type Wipe struct {
	Tenant  string
	Pattern *regexp.Regexp
	Version uint64
}

// wipeOverhead is what a wipe counts against MaxWipeBytes besides its tenant and pattern.
const wipeOverhead = 64

// storedWipe is a wipe that some segment has missed.
type storedWipe struct {
	wipeKey
	version  uint64
	literal  literal
	compiled *regexp.Regexp // nil until some key contains the literal, because a compiled pattern takes kilobytes
}

// wipeKey identifies wipes that supersede each other: of two with the same wipeKey, only the later one is needed.
type wipeKey struct {
	tenant, pattern string
	only            protocol.ID // the one segment that it applies to, or zero for all that have missed it
}

// literal is a substring that every key must contain to match a pattern.
type literal struct {
	text     string
	anchored bool // the key must start with it
}

// literalShape is the length and anchoring of a literal. It says which substrings of a key to look up.
type literalShape struct {
	length   int
	anchored bool
}

func (w *storedWipe) name() string {
	name := fmt.Sprintf("%s%016x", wipePrefix, w.version)
	if w.only != (protocol.ID{}) {
		name += "/" + w.only.String()
	}
	return name
}

func (w *storedWipe) bytes() int { return len(w.tenant) + len(w.pattern) + wipeOverhead }

// wipes indexes the stored wipes by their literals, so that a returning segment's keys are not compared with every pattern.
type wipes struct {
	byKey     map[wipeKey]*storedWipe
	byLiteral map[literal][]*storedWipe
	shapes    []literalShape
	oldest    uint64 // no wipe has a lower version
	bytes     int
}

// add stores a wipe. If one with the same key exists, the older of the two is returned as obsolete. added is nil if nothing was stored.
func (x *wipes) add(key wipeKey, version uint64) (added, obsolete *storedWipe, err error) {
	w := &storedWipe{wipeKey: key, version: version}
	obsolete = x.byKey[key]
	if obsolete != nil && obsolete.version == version {
		return nil, nil, nil
	} else if obsolete != nil && obsolete.version > version {
		return nil, w, nil
	}
	candidates, err := literals(key.pattern)
	if err != nil {
		return nil, nil, err
	}
	if obsolete != nil {
		x.remove(obsolete)
	}
	if len(x.byKey) == 0 {
		*x = wipes{byKey: map[wipeKey]*storedWipe{}, byLiteral: map[literal][]*storedWipe{}, oldest: version}
	}
	w.literal = slices.MinFunc(candidates, func(a, b literal) int {
		return cmp.Or(len(x.byLiteral[a])-len(x.byLiteral[b]), len(b.text)-len(a.text))
	})
	x.byKey[key], x.byLiteral[w.literal] = w, append(x.byLiteral[w.literal], w)
	x.oldest, x.bytes = min(x.oldest, version), x.bytes+w.bytes()
	if shape := (literalShape{len(w.literal.text), w.literal.anchored}); !slices.Contains(x.shapes, shape) {
		x.shapes = append(x.shapes, shape)
	}
	return w, obsolete, nil
}

func (x *wipes) remove(w *storedWipe) {
	delete(x.byKey, w.wipeKey)
	x.bytes -= w.bytes()
	x.byLiteral[w.literal] = slices.DeleteFunc(x.byLiteral[w.literal], func(other *storedWipe) bool { return other == w })
	if len(x.byLiteral[w.literal]) == 0 {
		delete(x.byLiteral, w.literal)
	}
}

// dropBelow removes and returns the wipes below a version.
func (x *wipes) dropBelow(version uint64) (dropped []*storedWipe) {
	if version <= x.oldest {
		return nil
	}
	for _, w := range x.byKey {
		if w.version < version {
			x.remove(w)
			dropped = append(dropped, w)
		}
	}
	x.oldest = version
	if len(x.byKey) == 0 {
		*x = wipes{}
	}
	slices.SortFunc(dropped, func(a, b *storedWipe) int { return cmp.Compare(a.version, b.version) })
	return dropped
}

// match reports whether a wipe that a segment has missed removes one of its pieces.
func (x *wipes) match(s *Segment, p *protocol.Piece) bool {
	if s.firstWipe == 0 {
		return false
	}
	key := string(p.Key)
	for _, shape := range x.shapes {
		for at := 0; at+shape.length <= len(key) && (at == 0 || !shape.anchored); at++ {
			for _, w := range x.byLiteral[literal{key[at : at+shape.length], shape.anchored}] {
				if w.removes(s, p) {
					return true
				}
			}
		}
	}
	return false
}

func (w *storedWipe) removes(s *Segment, p *protocol.Piece) bool {
	if w.version < s.firstWipe || w.version <= p.Version || w.tenant != string(p.Tenant) || w.only != s.ID && w.only != (protocol.ID{}) {
		return false
	}
	if w.compiled == nil {
		w.compiled = regexp.MustCompile(w.pattern) // cannot panic, because the function literals has parsed it
	}
	return w.compiled.Match(p.Key)
}

// literals returns the substrings that every match of a pattern contains. If there are none, it returns one empty literal.
func literals(pattern string) (found []literal, err error) {
	re, err := syntax.Parse(pattern, syntax.Perl)
	if err != nil {
		return nil, err
	}
	anchored := false
	var visit func(re *syntax.Regexp)
	visit = func(re *syntax.Regexp) {
		if re.Op == syntax.OpConcat || re.Op == syntax.OpCapture {
			for _, sub := range re.Sub {
				visit(sub)
			}
			return
		}
		// Skip a literal with U+FFFD, because that also matches bytes that are not valid UTF-8.
		if text := string(re.Rune); re.Op == syntax.OpLiteral && re.Flags&syntax.FoldCase == 0 && !strings.ContainsRune(text, utf8.RuneError) {
			found = append(found, literal{text, anchored})
		}
		anchored = re.Op == syntax.OpBeginText
	}
	visit(re)
	if found == nil {
		found = []literal{{anchored: true}}
	}
	return found, nil
}

// Prefilter returns a cheap test that accepts every key that the pattern matches, and rejects most others.
func Prefilter(pattern *regexp.Regexp) func(key []byte) bool {
	found, _ := literals(pattern.String()) // cannot fail, because the pattern has compiled
	longest := slices.MaxFunc(found, func(a, b literal) int { return len(a.text) - len(b.text) })
	text := []byte(longest.text)
	if longest.anchored {
		return func(key []byte) bool { return bytes.HasPrefix(key, text) }
	}
	return func(key []byte) bool { return bytes.Contains(key, text) }
}
