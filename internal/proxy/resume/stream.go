package resume

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/tidwall/gjson"
)

// maxHeld bounds the tokens without text whose events wait for the next text.
const maxHeld = 64

// Errors of Event. Another instance may do better.
var (
	ErrAborted = errors.New("aborted the request")
	ErrPrompt  = errors.New("did not take the token ids as its prompt")
)

// Stream is one client's stream, over all the instances that serve it.
//
// A token without text may be the first part of a character, or of a marker that the engine's parser waits for. No prompt may end
// in one: vLLM would repeat the whole prompt as the next text. Such tokens are therefore pending until text follows, and are
// generated again after a failure. If their events would show them to the client, the events wait too.
type Stream struct {
	options
	matcher  stopMatcher
	obstacle Obstacle

	first   gjson.Result // the first event
	ids     []int32      // the prompt, the committed tokens and the pending ones
	prompt  int          // tokens
	tokens  int          // committed
	held    []byte       // events of pending tokens
	written int          // characters of text, if the matcher needs them

	// The latest commit.
	lastText     string
	lastLogprobs gjson.Result
	atBoundary   bool // its last token is known to end a character
	reasoning    bool

	parsed    bool // a parser stands between the tokens and the text
	finished  bool // the client has its finish reason
	stopped   bool // by the matcher, so the engine still runs
	usageSent bool

	// The current instance.
	continued  bool
	opened     bool   // it has sent an event
	base       int    // tokens of earlier instances
	baseOffset int    // their text offset
	carry      string // the end of their text, which a reasoning parser had held back
	matching   bool   // the matcher applies the stop strings
}

// New returns the stream of a request, and the change that makes vLLM report token ids.
func New(get Fields, chat bool) (*Stream, Change) {
	s := &Stream{options: readOptions(get, chat), obstacle: requestObstacle(get, chat),
		matcher: newStopMatcher(get("stop"), get("include_stop_str_in_output").Bool())}
	s.parsed = s.tools
	var c Change
	if s.obstacle == "" {
		c.set("return_token_ids", "true")
	} else {
		s.wantsIDs = true // nothing was added, so nothing is removed
	}
	return s, c
}

// Obstacle returns why the stream cannot be continued, if that is known by now.
func (s *Stream) Obstacle() Obstacle { return s.obstacle }

// Tokens returns the number of tokens that a continuation would not generate again.
func (s *Stream) Tokens() int { return s.tokens }

// Finished reports whether the client has every token and the finish reason. AppendEnd can then replace the rest of the stream.
func (s *Stream) Finished() bool { return s.finished && s.obstacle == "" }

// Stopped reports whether the stream has finished at a stop string that the instance does not know.
func (s *Stream) Stopped() bool { return s.stopped }

// Event takes the data of an event, which must be a JSON object and no error, and appends what the client is to get.
// After an error, the instance's further events must not be passed.
func (s *Stream) Event(out, data []byte) ([]byte, error) {
	if bytes.Contains(data, []byte(`"finish_reason":"abort"`)) { // within a string the quotes would be escaped
		return out, ErrAborted
	}
	if s.obstacle != "" && s.wantsIDs && !s.continued {
		return append(append(append(out, "data: "...), data...), "\n\n"...), nil
	}
	e := decode(string(data))
	if !s.opened {
		if err := s.open(&e); err != nil {
			return out, err
		}
		if e.role && s.continued {
			return out, nil
		}
	}
	s.wantsUsage = s.wantsUsage || e.usage // a server can force it
	if !e.choice.Exists() {
		s.usageSent = e.usage
		return s.appendEvent(out, &e), nil
	}
	if e.text != "" && s.base > 0 && s.tokens == s.base && e.reasoning != s.reasoning {
		s.obstacle = "the new instance's reasoning parser did not go on in the same part of the answer"
		return out, s.obstacle
	}
	if s.matching && e.reasoning {
		s.obstacle = stopsAndParser
		return out, s.obstacle
	}
	return s.advance(out, &e), nil
}

const stopsAndParser Obstacle = "it has stop strings as well as tools or reasoning"

// open takes the prompt from an instance's first event.
func (s *Stream) open(e *event) error {
	prompt := appendIDs(nil, e.prompt)
	if s.base > 0 && !slices.Equal(prompt, s.ids) {
		return ErrPrompt
	}
	if s.base == 0 {
		s.ids, s.prompt = prompt, len(prompt)
	}
	if s.prompt == 0 {
		s.obstacle = noIDs
	}
	if !s.continued {
		s.first = e.root
	}
	s.opened = true
	return nil
}

const noIDs Obstacle = "the instance did not report its token ids"

// advance records an event that has a choice.
func (s *Stream) advance(out []byte, e *event) []byte {
	before := len(s.ids)
	s.ids = appendIDs(s.ids, e.ids)
	count, generated := len(s.ids)-before, len(s.ids)-s.prompt
	switch {
	case e.toolCall:
		s.obstacle = "it has begun a tool call"
	case e.text != "" && count == 0:
		s.obstacle = noIDs
	}
	visible := e.text != "" || e.finish != "" || s.obstacle != ""
	if visible || s.seesTokens && generated-s.tokens > maxHeld {
		s.tokens, s.atBoundary, s.lastLogprobs = generated, visible && count == 1, e.logprobs
		out, s.held = append(out, s.held...), s.held[:0]
	}
	if e.text != "" {
		s.lastText, s.reasoning, s.parsed = e.text, e.reasoning, s.parsed || e.reasoning
		if s.matcher.include {
			s.written += utf8.RuneCountInString(e.text)
		}
	}
	if e.text != "" && s.carry != "" {
		e.text, e.replaced, s.carry = s.carry+e.text, true, ""
	}
	if s.matching {
		e.text, e.stop = s.matcher.feed(e.text, generated > s.minTokens, e.finish != "")
		e.replaced, s.stopped = true, e.stop != ""
	}
	s.finished = e.finish != "" || s.stopped
	switch {
	case e.empty && !visible && !s.wantsIDs && !e.logprobs.IsObject(): // vLLM has sent it only for its token ids
		return out
	case s.seesTokens && s.tokens < generated:
		s.held = s.appendEvent(s.held, e)
		return out
	}
	return s.appendEvent(out, e)
}

// AppendEnd appends the events that follow the finish reason.
func (s *Stream) AppendEnd(out []byte) []byte {
	if s.wantsUsage && !s.usageSent {
		out = appendObject(append(out, "data: "...), s.first, func(out []byte, name string, value gjson.Result) []byte {
			switch name {
			case "id", "object", "created", "model":
				return append(out, value.Raw...)
			case "choices":
				return fmt.Appendf(out, `[],"usage":{"prompt_tokens":%d,"total_tokens":%d,"completion_tokens":%d}`, s.prompt, s.prompt+s.tokens, s.tokens)
			}
			return out
		})
		out = append(out, "\n\n"...)
	}
	return s.AppendDone(out)
}

// AppendDone appends the last event.
func (s *Stream) AppendDone(out []byte) []byte { return append(out, "data: [DONE]\n\n"...) }

// Detokenize returns the text of token ids, as vLLM's /detokenize does.
type Detokenize func(ids []int32) (string, error)

// Continue prepares an unfinished stream for the events of another instance, and returns the change to the client's request for
// it. The error is an Obstacle or that of detokenize; after the latter, Continue may be called again.
func (s *Stream) Continue(detokenize Detokenize) (c Change, err error) {
	if s.obstacle != "" {
		return c, s.obstacle
	}
	if s.tokens > s.base {
		if err := s.settle(detokenize); err != nil {
			return c, err
		}
	}
	s.ids, s.held, s.continued, s.opened = s.ids[:s.prompt+s.tokens], s.held[:0], true, false
	c.set("return_token_ids", "true")
	if s.tokens == 0 {
		return c, nil
	}
	ids, _ := json.Marshal(s.ids)
	if s.chat { // vLLM takes these instead of the rendered messages, and still runs the chat's parsers
		c.set("kv_transfer_params", `{"prompt_token_ids":`+string(ids)+`}`)
	} else {
		c.set("prompt", string(ids))
	}
	if s.maxTokens > 0 {
		c.set("max_tokens", strconv.Itoa(s.maxTokens-s.tokens))
	}
	c.set("min_tokens", strconv.Itoa(max(s.minTokens-s.tokens, 0)))
	c.Drop = append(c.Drop, "max_completion_tokens", "stop", "suffix", "truncate_prompt_tokens")
	return c, nil
}

// settle makes the committed tokens the base of a continuation. It takes back those that end within a character, and recovers the
// text that the engine has held back for stop strings.
func (s *Stream) settle(detokenize Detokenize) error {
	needsWindow := len(s.matcher.stops) > 0 && !s.matching
	if len(s.matcher.stops) > 0 && s.parsed {
		return stopsAndParser
	}
	tokens, text := s.tokens, ""
	for ; !s.atBoundary || needsWindow || s.parsed; tokens-- {
		if tokens <= s.base || tokens < s.tokens && s.seesTokens {
			return Obstacle("its last tokens end within a character")
		}
		end := s.prompt + tokens
		var err error
		if text, err = detokenize(s.ids[max(0, end-4*(len(s.lastText)+s.matcher.reach)-maxHeld):end]); err != nil {
			return err
		}
		if !strings.HasSuffix(text, "\uFFFD") {
			break
		}
	}
	var window, carry string
	if s.reasoning && !strings.HasSuffix(text, s.lastText) { // the parser sends white space only when more reasoning follows
		trimmed := strings.TrimRightFunc(text, unicode.IsSpace)
		text, carry = trimmed, text[len(trimmed):]
	} else if needsWindow && s.matcher.include {
		_, window = cutLast(text, min(s.matcher.reach, s.written))
	} else if needsWindow {
		text, window = cutLast(text, s.matcher.reach)
	}
	if (needsWindow || s.parsed) && (s.lastText == "" || !strings.HasSuffix(text, s.lastText)) {
		return Obstacle("the instance had held back text that cannot be recovered")
	}
	if needsWindow {
		s.matcher.window, s.matching = window, true
	}
	s.tokens, s.base, s.carry = tokens, tokens, carry
	s.baseOffset += nextOffset(s.lastLogprobs)
	return nil
}
