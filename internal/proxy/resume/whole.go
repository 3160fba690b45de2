package resume

import (
	"bytes"

	"github.com/tidwall/gjson"
)

// The protocol for an answer that the client does not want streamed. It is a stream only between the plugin and the proxy.
const (
	// WholeSuffix follows Record or Replay in Header.
	WholeSuffix = "-whole"
	// WholeHeader has the value Protocol in the answer to such a request, and to a health check.
	WholeHeader = "X-Serry-Whole"
	// WholeWord ends InstanceHeader if the plugin takes such requests.
	WholeWord = " whole"
	// UnknownMode is part of the error with which release 0.4.0 of the plugin refuses them.
	UnknownMode = "must be record or replay"
)

var (
	wholePrefix = []byte(`{"serry_whole":`)
	bodyKey     = []byte(`},"body":`)
)

// IsWhole reports whether the data of an event is the engine's final answer.
func IsWhole(data []byte) bool { return bytes.HasPrefix(data, wholePrefix) }

// WholeBody splits such an event around its body. ok is false if it has no body of JSON.
func WholeBody(data []byte) (before, body, after []byte, ok bool) {
	if !IsWhole(data) {
		return nil, nil, nil, false
	}
	start := len(wholePrefix) + len(gjson.GetBytes(data, "serry_whole").Raw) - 1
	end := bytes.LastIndexByte(data, '}')
	if start+len(bodyKey) > end || !bytes.HasPrefix(data[start:], bodyKey) {
		return nil, nil, nil, false
	}
	start += len(bodyKey)
	return data[:start], data[start:end], data[end:], true
}

// Whole is the engine's own final answer.
type Whole struct {
	Status int
	Header map[string][]string
	Body   []byte
}

// ParseWhole reads an event for which IsWhole is true. The result does not refer to data.
func ParseWhole(data []byte) *Whole {
	about := gjson.GetBytes(data, "serry_whole")
	w := &Whole{Status: int(about.Get("status").Int()), Header: map[string][]string{}}
	for name, values := range about.Get("headers").ForEach {
		for _, value := range values.Array() {
			w.Header[name.Str] = append(w.Header[name.Str], value.Str)
		}
	}
	if _, body, _, ok := WholeBody(data); ok {
		w.Body = bytes.Clone(body)
	} else {
		w.Body = []byte(gjson.GetBytes(data, "text").Str)
	}
	return w
}
