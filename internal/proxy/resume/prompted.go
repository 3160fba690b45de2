package resume

import (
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

// maxHeld limits the number of pending tokens whose events are held back until the next text.
const maxHeld = 64

const errPrompt Refusal = "the new instance did not take the token ids as its prompt"

var errNoFinish = errors.New("ended the stream without a finish reason")

// Prompted is the Stream of a completion or chat from instances without the plugin. The tokens so far become part of the next instance's
// prompt, so that instance's parsers start from scratch. A chat therefore continues only if its text before and after the change of
// instance is exactly the text of its tokens (see seam.go).
//
// A token without text may be the first part of a character, or of a marker that the engine's parser waits for. A prompt must not end in
// such a token, or vLLM would repeat the whole prompt as the next text. These tokens are therefore pending until text follows, which
// commits them. Pending tokens are generated again after a failure. If their events would show them to the client, the events are held back
// too.
type Prompted struct {
	options
	matcher  stopMatcher
	obstacle Obstacle

	first   gjson.Result // the first event
	ids     []int32      // the prompt, the committed tokens and the pending ones
	prompt  int          // the number of prompt tokens
	tokens  int          // the number of committed output tokens
	held    []byte       // events of pending tokens
	written int          // the number of characters of text so far, counted only if the matcher needs it

	// The state at the latest commit of tokens.
	part         []byte // for a chat, the text of its current reasoning or content; for a completion, its last text
	lastLogprobs gjson.Result
	atBoundary   bool // the last token is known to end a character
	reasoning    bool

	parsed    bool // the engine passes the text through a reasoning or tool parser
	finished  bool // the client has its finish reason
	stopped   bool // the matcher has found a stop string, so the engine is still generating
	usageSent bool

	// The last tokens of earlier instances, from which seam starts its comparison.
	seamFrom int    // an index into ids
	seamText string // the text of the tokens from that index on

	// The current instance.
	continued  bool
	opened     bool   // it has sent an event
	base       int    // the number of output tokens from earlier instances
	baseOffset int    // the text offset at the end of those tokens
	carry      string // the end of their text, if a reasoning parser had held it back
	matching   bool   // the proxy's matcher applies the stop strings, instead of the engine
	seam       *seam  // set until the instance's parsers have shown that they continue correctly
}

// NewPrompted returns the stream of a request, and the change that makes vLLM report token ids.
func NewPrompted(get Fields, chat bool) (*Prompted, Change) {
	s := &Prompted{options: readOptions(get, chat), obstacle: requestObstacle(get, chat),
		matcher: newStopMatcher(get("stop"), get("include_stop_str_in_output").Bool())}
	s.parsed = s.tools
	var c Change
	if s.obstacle == "" {
		c.Set("return_token_ids", "true")
	} else {
		s.wantsIDs = true // the proxy did not ask for token ids, so it must not remove any
	}
	return s, c
}

// Obstacle implements Stream.
func (s *Prompted) Obstacle() Obstacle { return s.obstacle }

// Tokens implements Stream.
func (s *Prompted) Tokens() int { return s.tokens }

// Joined implements Stream.
func (s *Prompted) Joined() bool { return s.tokens > s.base && s.seam == nil || s.finished }

// Clone implements Stream.
func (s *Prompted) Clone() Stream {
	c := *s
	c.ids, c.held, c.part = slices.Clone(s.ids), slices.Clone(s.held), slices.Clone(s.part)
	return &c
}

// Length returns the prompt's length plus the request's limit on output tokens, or 0 if the request sets no limit.
func (s *Prompted) Length() int {
	if s.maxTokens == 0 {
		return 0
	}
	return s.prompt + s.maxTokens
}

// Finished reports whether the client has every token and the finish reason. AppendEnd can then replace the rest of the stream.
func (s *Prompted) Finished() bool { return s.finished && s.obstacle == "" }

// Stopped reports whether the stream has finished at a stop string that the instance does not know.
func (s *Prompted) Stopped() bool { return s.stopped }

// Comment implements Stream.
func (s *Prompted) Comment(out, line []byte) ([]byte, error) { return appendComment(out, line), nil }

// Event implements Stream.
func (s *Prompted) Event(out, data []byte) ([]byte, error) {
	if isAbort(data) {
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
	s.wantsUsage = s.wantsUsage || e.usage // a server can be configured to always send the usage
	if !e.choice.Exists() {
		s.usageSent = e.usage
		return s.appendEvent(out, &e), nil
	}
	if e.text != "" && s.base > 0 && e.reasoning != s.reasoning && (s.seam != nil || e.reasoning) {
		s.obstacle = "the new instance's reasoning parser did not go on in the same part of the answer"
		return out, s.obstacle
	}
	if s.matching && e.reasoning {
		s.obstacle = stopsAndParser
		return out, s.obstacle
	}
	if s.seam != nil {
		passed, err := s.seam.check(s.ids, &e)
		if obstacle, ok := errors.AsType[Obstacle](err); ok {
			s.obstacle = obstacle
		}
		if err != nil {
			return out, err
		}
		if passed {
			s.seam = nil
		}
	}
	return s.advance(out, &e), nil
}

const stopsAndParser Obstacle = "it has stop strings as well as tools or reasoning"

// open takes the prompt from an instance's first event.
func (s *Prompted) open(e *event) error {
	prompt := appendIDs(nil, e.prompt)
	if s.base > 0 && !slices.Equal(prompt, s.ids) {
		return errPrompt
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
func (s *Prompted) advance(out []byte, e *event) []byte {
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
		if !s.chat || e.reasoning != s.reasoning {
			s.part = s.part[:0]
		}
		s.part = append(append(s.part, s.carry...), e.text...)
		s.reasoning, s.parsed = e.reasoning, s.parsed || e.reasoning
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
	case e.empty && !visible && !s.wantsIDs && !e.logprobs.IsObject(): // drop an event that vLLM sent only because the proxy asked for token ids
		return out
	case s.seesTokens && s.tokens < generated:
		s.held = s.appendEvent(s.held, e)
		return out
	}
	return s.appendEvent(out, e)
}

// AppendEnd appends the events that follow the finish reason.
func (s *Prompted) AppendEnd(out []byte) []byte {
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
	return append(out, done...)
}

// Done implements Stream.
func (s *Prompted) Done(out []byte) ([]byte, error) {
	if !s.finished && s.obstacle == "" {
		return out, errNoFinish
	}
	return append(out, done...), nil
}

// Continue implements Stream.
func (s *Prompted) Continue(detokenize Detokenize) (c Change, err error) {
	if s.obstacle != "" {
		return c, s.obstacle
	}
	if s.tokens > s.base {
		if err := s.settle(detokenize); err != nil {
			return c, err
		}
	}
	if s.chat && s.base > 0 {
		s.seam = &seam{detokenize: detokenize, from: s.seamFrom, want: s.seamText}
	}
	s.ids, s.held, s.continued, s.opened = s.ids[:s.prompt+s.tokens], s.held[:0], true, false
	c.Set("return_token_ids", "true")
	if s.tokens == 0 {
		return c, nil
	}
	ids, _ := json.Marshal(s.ids)
	// vLLM uses these ids instead of the rendered messages, and still runs the chat's parsers.
	if s.chat {
		c.Set("kv_transfer_params", `{"prompt_token_ids":`+string(ids)+`}`)
	} else {
		c.Set("prompt", string(ids))
	}
	if s.maxTokens > 0 {
		c.Set("max_tokens", strconv.Itoa(s.maxTokens-s.tokens))
	}
	c.Set("min_tokens", strconv.Itoa(max(s.minTokens-s.tokens, 0)))
	c.Drop = append(c.Drop, "max_completion_tokens", "stop", "suffix", "truncate_prompt_tokens")
	return c, nil
}

// settle makes the committed tokens the base of a continuation. It discards trailing tokens that end within a character, and recovers the
// text that the engine has held back while looking for stop strings.
func (s *Prompted) settle(detokenize Detokenize) error {
	needsWindow := s.matcher.hasStops && !s.matching
	if s.matcher.hasStops && s.parsed {
		return stopsAndParser
	}
	checked := needsWindow || s.chat // any chat may have a parser, which may have held text back
	tokens, from, all := s.tokens, 0, ""
	for ; !s.atBoundary || checked; tokens-- {
		if tokens <= s.base || tokens < s.tokens && s.seesTokens {
			return Obstacle("its last tokens end within a character")
		}
		end := s.prompt + tokens
		from = max(0, end-4*(len(s.part)+s.matcher.reach)-maxHeld)
		var err error
		if all, err = detokenize(s.ids[from:end]); err != nil {
			return err
		}
		if !strings.HasSuffix(all, "\uFFFD") {
			break
		}
	}
	text, part := all, string(s.part)
	var window, carry string
	if s.reasoning && !strings.HasSuffix(text, part) { // the parser sends white space only when more reasoning follows
		text = strings.TrimRightFunc(all, unicode.IsSpace)
		carry = all[len(text):]
	} else if needsWindow && s.matcher.include {
		_, window = cutLast(text, min(s.matcher.reach, s.written))
	} else if needsWindow {
		text, window = cutLast(text, s.matcher.reach)
	}
	if checked && (part == "" || !strings.HasSuffix(text, part) || s.chat && repeats(text, part)) {
		return Obstacle("the instance had held back text that cannot be recovered")
	}
	if needsWindow {
		s.matcher.window, s.matching = window, true
		s.part = append(s.part, all[len(text):]...)
	}
	s.tokens, s.base, s.carry, s.seamFrom, s.seamText = tokens, tokens, carry, from, all
	s.baseOffset += nextOffset(s.lastLogprobs)
	return nil
}
