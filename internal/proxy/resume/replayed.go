package resume

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"

	"github.com/tidwall/gjson"
)

// The protocol between the proxy and the plugin.
const (
	// Header has the value Record or Replay in a request. An instance with the plugin sets it to Protocol in its answers to such requests
	// and to health checks.
	Header   = "X-Serry-Resume"
	Protocol = "1"
	Record   = "record" // the instance reports its chunks of tokens in comments
	Replay   = "replay" // the instance first replays the chunks in Field, and then continues as with Record

	// AliasHeader repeats Header in a request through a router, under a prefix that SMG forwards. It implies NotesHeader.
	AliasHeader = "X-Request-Id-Serry"
	// InstanceHeader, in the answer to such a request, has the server's address, and a word that changes when it restarts.
	InstanceHeader = "X-Serry-Instance"
	// ModelHeader, in the answer to a health check, has digests of the model's configuration and of its checkpoint.
	ModelHeader = "X-Serry-Model"

	// NotesHeader announces support for the comment of kind State. The proxy sets it to State in a request, and the plugin does so in its
	// answers to requests and health checks. Release 0.2.0 of the proxy and of the plugin lacks that support.
	NotesHeader = "X-Serry-Notes"
	State       = "state"

	// HeartbeatHeader, in a streamed request, asks for a HeartbeatNote every so many seconds. SMG forwards its prefix.
	HeartbeatHeader = "X-Request-Id-Serry-Heartbeat"
	// HeartbeatNote lacks notePrefix, because a proxy of release 0.4.0 fails a stream on a note that it does not know.
	HeartbeatNote = ": serry-heartbeat "

	// ReportHeader, in a health check, asks the plugin to answer without waiting for the engine's scheduler.
	ReportHeader = "X-Serry-Report"
	// StateHeader, in the answer to such a check, is "paused" or "draining" if one of them applies.
	StateHeader = "X-Serry-State"
	// StalledHeader, in the answer to a health check, has the seconds for which the engine has had requests and made no step.
	StalledHeader = "X-Serry-Stalled"
	// StoreHeader, in the answer to a health check, has the same value on instances that can load each other's KV blocks.
	StoreHeader = "X-Serry-Store"
	// OffHeader, in the answer to a health check, lists the plugin's features that do not fit its engine.
	OffHeader = "X-Serry-Off"
	// WeightsHeader names a version of the weights, in the answer to a health check. vLLM's prefiller also sets it in its answer to a
	// request, and the proxy passes that on to the decoder.
	WeightsHeader = "X-Serry-Weights"

	// MixedVersions is the reason with which a decoder aborts a request whose KV blocks are of other weights.
	MixedVersions = "the decoder has another version of the weights than its prefiller"
	// LacksRoom is part of the reason with which an instance refuses a stream that may grow too long for it.
	LacksRoom = "has room for"

	// AbortedCode is the code of the error with which the plugin replaces an aborted answer that is not streamed.
	AbortedCode = "request_aborted"

	// Field is the member of a request that has the stream so far.
	Field = "serry_resume"
	// OutputField is the member of vllm_xargs through which the plugin gives the tokens to vLLM's engine.
	OutputField = "serry_output"

	notePrefix = ": serry "
	// ChunkNote begins the comments that report new tokens.
	ChunkNote = notePrefix + "chunk "
	// StateNote begins the comment of kind State.
	StateNote = notePrefix + State + " "
	// MixedNote is the comment for MixedVersions.
	MixedNote = notePrefix + "aborted " + MixedVersions
	// RefusedNote begins the comment that says why an instance cannot continue a stream.
	RefusedNote = notePrefix + "refused "
)

// reserveStep is the number of bytes that a stream reserves at a time.
const reserveStep = 4 << 10

var errNote = errors.New("sent an invalid report of its tokens")

const differs Refusal = "the new instance made other events of the same tokens; it may have other parsers"

const noMemory Obstacle = "the proxy had no memory left for its tokens"

// Replayed is the Stream for instances with the plugin, on any route. Such an instance reports each chunk of tokens before the events that
// result from it. The next instance gets the same request together with those chunks. It sends all events again, with new ids, and then
// continues.
type Replayed struct {
	ReplayOptions
	obstacle Obstacle

	chunks   []byte // the recorded chunks, as the comma-separated elements of a JSON list
	state    string // the plugin's latest description of what the next instance must match or restore, as JSON
	tokens   int
	earlier  int // the number of tokens from earlier instances
	history  history
	room     int    // bytes that are reserved but not used
	response string // for the Responses API, the response's id as JSON
	items    []byte // the ids of the response's items, as the elements of a JSON list
}

// ReplayOptions configures a Replayed stream.
type ReplayOptions struct {
	Named      bool             // events have the line "event:", as those of responses and messages do
	AnyWeights bool             // an instance with other weights may continue the stream
	LessRoom   bool             // the next instance may have less room for the answer than the first
	Reserve    func(n int) bool // called before the record grows by n bytes; false stops the recording
}

// NewReplayed returns the stream of a request.
func NewReplayed(get Fields, options ReplayOptions) *Replayed {
	s := &Replayed{ReplayOptions: options}
	switch {
	case s.Named && given(get("previous_response_id")):
		s.obstacle = "only that instance had its previous response"
	case s.Named && get("background").Bool():
		s.obstacle = "it runs in the background"
	}
	return s
}

// NewRefused returns a stream that passes its events on, and cannot be continued.
func NewRefused(why Obstacle, named bool) Stream {
	return &Replayed{ReplayOptions: ReplayOptions{Named: named}, obstacle: why}
}

// Obstacle implements Stream.
func (s *Replayed) Obstacle() Obstacle { return s.obstacle }

// Tokens implements Stream.
func (s *Replayed) Tokens() int { return s.tokens }

// Joined implements Stream.
func (s *Replayed) Joined() bool { return s.tokens > s.earlier && !s.history.behind() }

// Clone implements Stream.
func (s *Replayed) Clone() Stream {
	c := *s
	c.history = s.history.clone()
	return &c
}

// HasState reports whether the plugin has described the stream's model and prompt, which a prefiller must then match too.
func (s *Replayed) HasState() bool { return s.state != "" }

// ChecksState records that the current instance checks the stream's state, so it would refuse the stream if its model differed.
func (s *Replayed) ChecksState() { s.history.sameModel = s.HasState() }

// Forget frees the record. The current instance can still finish the stream, but no other one can.
func (s *Replayed) Forget() { s.obstruct(noMemory) }

// obstruct records why the stream cannot be continued, and frees what only a continuation would need.
func (s *Replayed) obstruct(why Obstacle) {
	s.obstacle = cmp.Or(s.obstacle, why)
	s.chunks, s.items = nil, nil
	if !s.history.behind() {
		s.history.choices = nil
	}
}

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
		if len(rest) > 0 {
			return out, fmt.Errorf("%w, because %s", ErrAborted, rest)
		}
		return out, ErrAborted
	case State:
		if !json.Valid(rest) {
			return out, errNote
		}
		if s.grow(max(len(rest)-len(s.state), 0)) {
			s.state = string(rest)
		}
		return out, nil
	case "obstacle": // this instance continues, but no other one could take over
		s.obstruct(Obstacle(rest))
		return out, nil
	case "refused":
		return out, cmp.Or(Refusal(rest), "the new instance has refused it")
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
	s.tokens += int(count)
	if s.grow(len(chunk) + 1) {
		s.chunks = appendListed(s.chunks, chunk)
	}
	return nil
}

// grow reserves n more bytes for the record, and reports whether the record may grow.
func (s *Replayed) grow(n int) bool {
	if s.obstacle == "" && n > s.room {
		if more := n + reserveStep; s.Reserve(more) {
			s.room += more
		} else {
			s.Forget()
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
	if isAbort(data) {
		return out, ErrAborted
	}
	root := gjson.Parse(string(data))
	e := s.history.read(root)
	if again, same := s.history.repeat(e); again && same {
		return out, nil
	} else if again {
		return out, differs
	}
	kind := ""
	if s.Named {
		kind = root.Get("type").Str
		if kind == "message_delta" && (root.Get("delta.stop_reason").Type == gjson.Null || root.Get("usage.output_tokens").Raw == "0") {
			return out, ErrAborted // without the plugin, this is the only sign of an abort
		}
		if kind == "response.completed" && root.Get("response.status").Str == "cancelled" {
			return out, ErrAborted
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

// eventName returns kind up to its first line break, so that text from an instance cannot end the "event:" line.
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
	s.earlier = s.tokens
	more := ""
	if s.state != "" {
		more = `,"state":` + s.state + `,"any_weights":` + strconv.FormatBool(s.AnyWeights)
	}
	if s.LessRoom {
		more += `,"less_room":true`
	}
	c.Set(Field, `{"chunks":[`+string(s.chunks)+`],"items":[`+string(s.items)+`]`+more+`}`)
	if s.response != "" {
		c.Set("request_id", s.response)
	}
	return c, nil
}

// ForPrefiller returns the value of Field for the prefiller of a continuation, given the value for its decoder. A prefiller computes only
// the prompt, but must render it in the same way and have the same model. The result is "" if the stream has no state.
func ForPrefiller(field gjson.Result) string {
	state := field.Get(State)
	if !state.Exists() {
		return ""
	}
	return `{"chunks":[],"items":[],"state":` + state.Raw + `,"any_weights":` + strconv.FormatBool(field.Get("any_weights").Bool()) + `}`
}
