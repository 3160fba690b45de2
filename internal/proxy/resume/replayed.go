package resume

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"strconv"

	"github.com/tidwall/gjson"
)

// The protocol between the proxy and the plugin.
const (
	// Header has the value Protocol in an instance's answers to health checks and to requests with this header. In a request it is
	// Record or Replay.
	Header   = "X-Serry-Resume"
	Protocol = "1"
	Record   = "record" // the instance reports its chunks of tokens in comments
	Replay   = "replay" // and first replays those in Field

	// Field is the member of a request that has the stream so far.
	Field = "serry_resume"
	// OutputField is the member of vllm_xargs through which the plugin gives the tokens to vLLM's engine.
	OutputField = "serry_output"

	notePrefix = ": serry "
)

// reserveStep is the number of bytes that a stream reserves at a time.
const reserveStep = 4 << 10

var errNote = errors.New("sent an invalid report of its tokens")

const differs Obstacle = "the new instance made other events of the same tokens; it may have other parsers"

// Replayed is the Stream of any route from instances with the plugin. They report each chunk of tokens before the events that follow
// from it. The next instance gets the same request and those chunks, so it sends all events again, with new ids, and then goes on.
type Replayed struct {
	named    bool             // events have the line "event:"
	reserve  func(n int) bool // takes memory for the record
	obstacle Obstacle

	chunks   []byte // the members of a JSON list
	tokens   int
	history  history
	room     int    // bytes that are reserved but not used
	response string // the id of a response, as JSON
	items    []byte // the ids of its items: the members of a JSON list
}

// NewReplayed returns the stream of a request. named says that its route names its events, as those for responses and messages do.
// The stream calls reserve before its record grows, and stops recording if that returns false.
func NewReplayed(get Fields, named bool, reserve func(n int) bool) *Replayed {
	s := &Replayed{named: named, reserve: reserve}
	switch {
	case named && given(get("previous_response_id")):
		s.obstacle = "only that instance had its previous response"
	case named && get("background").Bool():
		s.obstacle = "it runs in the background"
	}
	return s
}

// NewRefused returns a stream that passes its events on, and cannot be continued.
func NewRefused(why Obstacle, named bool) Stream { return &Replayed{named: named, obstacle: why} }

// Obstacle implements Stream.
func (s *Replayed) Obstacle() Obstacle { return s.obstacle }

// Tokens implements Stream.
func (s *Replayed) Tokens() int { return s.tokens }

// Comment implements Stream.
func (s *Replayed) Comment(out, line []byte) ([]byte, error) {
	note, ok := bytes.CutPrefix(bytes.TrimSpace(line), []byte(notePrefix))
	if !ok {
		return appendComment(out, line), nil
	}
	kind, rest, _ := bytes.Cut(note, []byte(" "))
	switch string(kind) {
	case "chunk":
		return out, s.record(rest)
	case "aborted":
		return out, ErrAborted
	case "obstacle": // this instance goes on, but no other one could
		s.obstacle = cmp.Or(s.obstacle, Obstacle(rest))
		return out, nil
	case "refused":
		s.obstacle = cmp.Or(Obstacle(rest), "the new instance has refused it")
		return out, s.obstacle
	}
	return out, errNote
}

// record keeps a chunk, given as its number of tokens and the plugin's own description.
func (s *Replayed) record(note []byte) error {
	number, chunk, _ := bytes.Cut(note, []byte(" "))
	count, err := strconv.ParseUint(string(number), 10, 24)
	if err != nil || !json.Valid(chunk) {
		return errNote
	}
	if s.tokens += int(count); s.grow(len(chunk) + 1) {
		s.chunks = appendListed(s.chunks, chunk)
	}
	return nil
}

// grow reports whether the record may grow by some bytes.
func (s *Replayed) grow(n int) bool {
	if s.obstacle == "" && n > s.room {
		if more := n + reserveStep; s.reserve(more) {
			s.room += more
		} else {
			s.obstacle = "the proxy had no memory left for its tokens"
		}
	}
	s.room -= n
	return s.obstacle == ""
}

func appendListed(list, member []byte) []byte {
	if len(list) > 0 {
		list = append(list, ',')
	}
	return append(list, member...)
}

// Event implements Stream.
func (s *Replayed) Event(out, data []byte) ([]byte, error) {
	root := gjson.Parse(string(data))
	e := s.history.read(root)
	if again, same := s.history.repeat(e); again && same {
		return out, nil
	} else if again {
		s.obstacle = differs
		return out, differs
	}
	kind := ""
	if s.named {
		kind = root.Get("type").Str
		if kind == "message_delta" && (root.Get("delta.stop_reason").Type == gjson.Null || root.Get("usage.output_tokens").Raw == "0") {
			return out, ErrAborted // only this shows it without the plugin
		}
		out = append(append(append(out, "event: "...), eventName(kind)...), '\n')
	}
	out = append(out, "data: "...)
	start := len(out)
	out = s.history.appendRenamed(out, e)
	if s.obstacle == "" {
		s.grow(s.history.add(e) + s.keepIDs(kind, out[start:]))
	}
	return append(out, "\n\n"...), nil
}

// eventName keeps an instance's text from ending the line.
func eventName(kind string) []byte {
	name, _, _ := bytes.Cut([]byte(kind), []byte("\n"))
	return name
}

// keepIDs keeps the ids under which the next instance must store a response. It returns the bytes that they take.
func (s *Replayed) keepIDs(kind string, data []byte) int {
	before := len(s.response) + len(s.items)
	switch kind {
	case "response.created":
		s.response = gjson.GetBytes(data, "response.id").Raw
	case "response.output_item.added":
		s.items = appendListed(s.items, appendObject(nil, gjson.GetBytes(data, "item.{id,call_id}"), func(out []byte, _ string, id gjson.Result) []byte {
			if id.Type != gjson.String {
				return out
			}
			return append(out, id.Raw...)
		}))
	}
	return len(s.response) + len(s.items) - before
}

// Done implements Stream.
func (s *Replayed) Done(out []byte) ([]byte, error) {
	if s.history.behind() {
		s.obstacle = differs
		return out, differs
	}
	return append(out, done...), nil
}

// Continue implements Stream.
func (s *Replayed) Continue(Detokenize) (c Change, err error) {
	if s.obstacle != "" {
		return c, s.obstacle
	}
	s.history.rewind()
	c.set(Field, `{"chunks":[`+string(s.chunks)+`],"items":[`+string(s.items)+`]}`)
	if s.response != "" {
		c.set("request_id", s.response)
	}
	return c, nil
}
