package resume

import (
	"strings"
	"unicode/utf8"

	"github.com/tidwall/gjson"
)

// stopMatcher applies a request's stop strings to a continued stream. The new instance cannot, because a stop string may begin
// in text that is now part of its prompt.
type stopMatcher struct {
	stops    gjson.Result // a string or a list. It stays JSON, because a parsed list of short strings would take many times its size
	hasStops bool
	include  bool   // the stop string is part of the output, so no text is held back
	reach    int    // the length in characters of the longest stop string, minus one
	window   string // the last reach characters of the output; held back from the client unless include is set
}

func newStopMatcher(stop gjson.Result, include bool) stopMatcher {
	m := stopMatcher{stops: stop, include: include}
	for _, s := range stop.ForEach {
		if s.Str != "" {
			m.hasStops, m.reach = true, max(m.reach, utf8.RuneCountInString(s.Str)-1)
		}
	}
	return m
}

// feed takes new text. It returns the text to send to the client, and the stop string that ends the output, if any. As in vLLM, the stop
// string that is completed first wins. If check is false, stop strings are ignored. If last is set, no text is held back.
func (m *stopMatcher) feed(text string, check, last bool) (send, stop string) {
	all, old := m.window+text, len(m.window)
	end := len(all)
	for _, value := range m.stops.ForEach {
		s := value.Str
		if s == "" {
			continue
		}
		from := max(0, old-len(s)+1)
		if i := strings.Index(all[from:], s); check && i >= 0 && (stop == "" || from+i+len(s) < end) {
			stop, end = s, from+i+len(s)
		}
	}
	before, window := cutLast(all, m.reach)
	m.window = window
	switch {
	case m.include:
		return all[old:end], stop
	case stop != "" || last:
		return all[:end-len(stop)], stop
	}
	return before, ""
}

// cutLast splits text before its last n characters.
func cutLast(text string, n int) (before, last string) {
	i := len(text)
	for ; n > 0 && i > 0; n-- {
		_, size := utf8.DecodeLastRuneInString(text[:i])
		i -= size
	}
	return text[:i], text[i:]
}
