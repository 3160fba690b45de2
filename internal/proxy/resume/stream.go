// Package resume continues a stream on another instance. It records the tokens behind the events that a client is sent, builds the request
// that continues from them, and rewrites that request's events so that the client sees one stream.
//
// Replayed does so with the plugin of serry-streams, for any stream. Prompted needs vLLM but no plugin, and handles little more than
// plain text.
//
// For Prompted, the proxy adds return_token_ids to streamed requests, and removes the ids from the events. The next instance gets the ids
// as its prompt. A chat passes them in kv_transfer_params, which vLLM 0.32 accepts without a connector, and the proxy checks the prompt
// that the instance reports. It also compares a chat's text before and after the failure with /detokenize.
//
// Besides the requests that it does not support, Prompted cannot continue a stream in these cases:
//
//   - A tool call begins right at the failure, other than with the marker of Hermes, Qwen, GLM, DeepSeek-V3 or Kimi. The tool parser's
//     state is lost.
//   - The text differs from /detokenize, as it does after a special token. The text at the seam is then unknown.
//   - Reasoning ends exactly at the failure, or the new instance's parser takes reasoning for content. The rest could land in the wrong
//     field.
//   - One event had several tokens, the last of which is part of a character, and the client sees tokens. The token cannot be taken back.
//
// The package is pure: the caller does all I/O.
package resume

import (
	"bytes"
	"errors"

	"github.com/tidwall/gjson"
)

// Stream is one client's stream, across all the instances that serve it. Event, Comment and Done take the lines of the current instance,
// and append the client's output to out. After one of them returns an error, the caller must pass no more lines of that instance.
type Stream interface {
	// Event takes the data of an event, which must be a JSON object that does not report an error.
	Event(out, data []byte) ([]byte, error)
	// Comment takes a line that begins with a colon.
	Comment(out, line []byte) ([]byte, error)
	// Done takes the event [DONE].
	Done(out []byte) ([]byte, error)

	// Obstacle returns why the stream cannot be continued, if that is known by now.
	Obstacle() Obstacle
	// Tokens returns the number of tokens that a continuation would not generate again.
	Tokens() int
	// Continue prepares the stream for the lines of another instance, and returns the change to apply to the client's request for that
	// instance. The error is an Obstacle, or an error from detokenize, after which Continue may be called again.
	Continue(detokenize Detokenize) (Change, error)
	// Joined reports whether the current instance has shown that it continues exactly where the earlier ones stopped.
	Joined() bool
	// Clone returns a copy on which another instance can be tried. The original must not be used while the copy is, and the copy
	// must not be used once the original has been used again. Only the copy's Continue may be called at any time, also concurrently.
	Clone() Stream
}

// ErrAborted means that an instance ended a request early, as vLLM does when it shuts down.
var ErrAborted = errors.New("aborted the request")

// isAbort reports whether an event of a completion or a chat has the finish reason "abort". Generated text cannot match, because its quotes
// would be escaped.
func isAbort(data []byte) bool { return bytes.Contains(data, []byte(`"finish_reason":"abort"`)) }

// Detokenize returns the text of token ids, as the current instance's /detokenize does.
type Detokenize func(ids []int32) (string, error)

// Obstacle is why a stream cannot be continued correctly. It is worded for the client.
type Obstacle string

func (o Obstacle) Error() string { return string(o) }

// Refusal is why one instance cannot continue a stream, although another one may. It is worded for the client.
type Refusal string

func (r Refusal) Error() string { return string(r) }

// Fields returns a field of the client's request.
type Fields func(name string) gjson.Result

// Change turns the client's request into the one that an instance is sent. The zero value changes nothing.
type Change struct {
	Drop []string // names of fields
	Add  string   // members of a JSON object
}

// Set replaces the named field by value, which is JSON text.
func (c *Change) Set(name, value string) {
	c.Drop = append(c.Drop, name)
	if c.Add != "" {
		c.Add += ","
	}
	c.Add += `"` + name + `":` + value
}

const done = "data: [DONE]\n\n"

func appendComment(out, line []byte) []byte {
	return append(append(out, bytes.TrimSpace(line)...), "\n\n"...)
}
