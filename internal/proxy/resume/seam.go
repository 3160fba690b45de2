package resume

import (
	"regexp"
	"slices"
	"strings"
)

// seam checks the first events of a chat after another instance has taken it over through its prompt. That instance's parsers treat the
// rest of the answer as the start of an answer, so they may swallow it, add to it, trim it, or mistake it for a tool call. Once they have
// passed on some text other than white space unchanged, they are in the same state as the earlier instance's, and the check ends.
type seam struct {
	detokenize Detokenize
	from       int    // the index of the first token that is compared
	want       string // the text from that token on, as far as the events have given it
}

// callMarker matches the tool call markers that vLLM's parsers recognize anywhere in a text. Other markers, such as Llama's and Granite's
// list after <tool_call>, count only at the start of the answer, so they must not start a tool call at the seam.
var callMarker = regexp.MustCompile(`^(<tool_call>\s*[^\s\[]|<｜tool▁calls▁begin｜>|<\|tool_calls_section_begin\|>)`)

const changedAtSeam Obstacle = "the new instance's parser did not pass the next text on unchanged"

// check verifies the next event e, given the token ids before it. It reports whether the seam has passed, so that later events need no
// check.
func (s *seam) check(ids []int32, e *event) (passed bool, err error) {
	if e.text == "" && e.finish == "" && !e.toolCall {
		return false, nil
	}
	ids = appendIDs(slices.Clone(ids[s.from:]), e.ids)
	text, err := s.detokenize(ids)
	if err != nil {
		return false, err
	}
	s.want += e.text
	if !strings.HasPrefix(text, s.want) {
		return false, changedAtSeam
	}
	if e.toolCall && !callMarker.MatchString(text[len(s.want):]) {
		return false, Obstacle("the new instance's parser found a tool call where the earlier one may not have")
	}
	if e.toolCall {
		return true, nil
	}
	if e.finish == "" {
		return strings.TrimSpace(e.text) != "", nil
	}
	if text != s.want && e.finish == "stop" && len(ids) > 0 { // the stop token has no text in the stream
		if text, err = s.detokenize(ids[:len(ids)-1]); err != nil {
			return false, err
		}
	}
	if text != s.want && text != s.want+"\uFFFD" {
		return false, changedAtSeam
	}
	return true, nil
}

// repeats reports whether text, which ends with part, could also end with an earlier copy of part followed by text that a parser has held
// back. An example is the part "<" of the text "<<".
func repeats(text, part string) bool {
	end := text[max(0, len(text)-2*len(part)):]
	return strings.Index(end, part) < len(end)-len(part)
}
