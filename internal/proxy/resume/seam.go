package resume

import (
	"regexp"
	"slices"
	"strings"
)

// seam checks the first events of a chat that an instance continues from its prompt. That instance's parsers take the rest of the
// answer for its start. They may swallow it, add to it, trim it, or read a tool call into it. Once they have passed on more than white
// space unchanged, they are in the middle of a text, as the earlier ones were.
type seam struct {
	detokenize Detokenize
	from       int    // the index of the first token that is compared
	want       string // the text from that token on, as far as the events have given it
}

// callMarker matches the tool calls that vLLM's parsers find anywhere in a text. Others count only at its start, as do Llama's, and
// Granite's list after <tool_call>.
var callMarker = regexp.MustCompile(`^(<tool_call>\s*[^\s\[]|<｜tool▁calls▁begin｜>|<\|tool_calls_section_begin\|>)`)

const changedAtSeam Obstacle = "the new instance's parser did not pass the next text on unchanged"

// check takes the next event, which follows some tokens. It reports whether further events need no check.
func (s *seam) check(ids []int32, e *event) (passed bool, err error) {
	if e.text == "" && e.finish == "" && !e.toolCall {
		return false, nil
	}
	ids = appendIDs(slices.Clone(ids[s.from:]), e.ids)
	text, err := s.detokenize(ids)
	if err != nil {
		return false, err
	}
	if s.want += e.text; !strings.HasPrefix(text, s.want) {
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

// repeats reports whether text, which ends with part, could also be part followed by something that a parser has held back. That
// is so for the part "<" of the text "<<".
func repeats(text, part string) bool {
	end := text[max(0, len(text)-2*len(part)):]
	return strings.Index(end, part) < len(end)-len(part)
}
