package proxy

import (
	"bytes"
	"cmp"
	"encoding/json"
	"net/http"
	"slices"
	"strings"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/resume"
)

// maxBatch bounds the prompts of one request to a pair of SGLang, each of which needs transfer parameters.
const maxBatch = 4096

const maxFields = 1024

const byteOrderMark = "\ufeff"

// modelNames are the names under which an engine may list a request's model or adapter, the most specific first. SGLang also takes
// an adapter from lora_path, or from a model of the form BASE:ADAPTER.
type modelNames [4]string

func namesOf(model, loraPath string) modelNames {
	base, adapter, _ := strings.Cut(model, ":")
	return modelNames{loraPath, model, adapter, base}
}

// field is a member of a JSON object. key and value are JSON text.
type field struct{ name, key, value string }

// request is a client's JSON body without its internal fields. All other values are passed on byte for byte.
type request struct {
	fields []field
	api    *api
	chat   bool // the prompt is a conversation

	resumed string // the value of resume.Field, which only an inner proxy uses

	names     modelNames
	stream    bool
	maxTokens int
	choices   int          // per prompt
	batch     int          // prompts, if they are given as a list; otherwise 0
	prompt    gjson.Result // the first prompt, or the messages
}

func parseRequest(body []byte, a *api) (*request, *failure) {
	body, f := standardJSON(body)
	if f != nil {
		return nil, f
	}
	object := gjson.ParseBytes(body)
	if !object.IsObject() {
		return nil, fail(http.StatusBadRequest, "invalid_json", "the body must be a JSON object")
	}
	r := &request{api: a, fields: make([]field, 0, 8)}
	for key, value := range object.ForEach {
		if len(r.fields) == maxFields {
			return nil, fail(http.StatusBadRequest, "invalid_json", "the body has more than %d fields", maxFields)
		}
		if holdsFields(key.Str) {
			value.Raw = withoutInternalFields(value, maxNesting)
		}
		if key.Str == resume.Field {
			r.resumed = value.Raw
		}
		if !internalField(key.Str) {
			r.fields = append(r.fields, field{key.Str, key.Raw, value.Raw})
		}
	}
	r.names = namesOf(r.get("model").Str, r.get("lora_path").Str)
	r.stream, r.choices = a.generates() && r.get("stream").Bool(), int(max(r.at(a.samples).Int(), 1))
	for _, path := range a.limit {
		r.maxTokens = cmp.Or(r.maxTokens, int(max(r.at(path).Int(), 0)))
	}
	for _, name := range a.prompt {
		r.prompt = r.get(name)
		if r.prompt.Type != gjson.Null {
			r.chat = name == "messages" || !a.batches
			break
		}
	}
	r.chat = r.chat || a == chatAPI
	if r.chat {
		return r, nil
	}
	if first := r.prompt.Get("0"); r.prompt.IsArray() && first.Exists() && first.Type != gjson.Number {
		r.batch, r.prompt = int(r.prompt.Get("#").Int()), first
	}
	return r, nil
}

// standardJSON returns a body as valid JSON, which alone gjson reads correctly. json.Valid also limits the nesting depth.
//
// Python writes Infinity, as in a logit_bias that forbids a token. That becomes a number which Python reads as the same
// value. NaN has no such number, and stays an error.
func standardJSON(body []byte) ([]byte, *failure) {
	body = bytes.TrimPrefix(body, []byte(byteOrderMark))
	if json.Valid(body) {
		return body, nil
	}
	if bytes.Contains(body, infinity) {
		if standard := withoutInfinity(body); json.Valid(standard) {
			return standard, nil
		}
	}
	return nil, fail(http.StatusBadRequest, "invalid_json", "the body is not valid JSON: %v", json.Unmarshal(body, new(struct{})))
}

var infinity = []byte("Infinity")

// withoutInfinity replaces that word outside strings. Spaces give the number the same length.
func withoutInfinity(body []byte) []byte {
	out, quoted := bytes.Clone(body), false
	for i := 0; i < len(out); i++ {
		switch c := out[i]; {
		case c == '"':
			quoted = !quoted
		case quoted && c == '\\':
			i++
		case !quoted && bytes.HasPrefix(out[i:], infinity):
			if i > 0 && bytes.IndexByte([]byte(":,[- \t\r\n"), out[i-1]) >= 0 {
				copy(out[i:], "1e999   ")
			}
		}
	}
	return out
}

func appendMember(b []byte, key, value string) []byte {
	if len(b) > 1 {
		b = append(b, ',')
	}
	return append(append(append(b, key...), ':'), value...)
}

// get returns the value of the named field. If the name occurs twice, it returns the last value, as the engines do.
func (r *request) get(name string) gjson.Result {
	for i := len(r.fields) - 1; i >= 0; i-- {
		if r.fields[i].name == name {
			return gjson.Parse(r.fields[i].value)
		}
	}
	return gjson.Result{}
}

// at returns the value at a dotted path. If the path leads through a list with an object for each prompt, it uses the first object.
func (r *request) at(path string) gjson.Result {
	name, rest, nested := strings.Cut(path, ".")
	switch value := r.get(name); {
	case !nested:
		return value
	case value.IsArray():
		return value.Get("0." + rest)
	default:
		return value.Get(rest)
	}
}

// has reports whether a field is present and not null.
func (r *request) has(name string) bool { return r.get(name).Type != gjson.Null }

// with returns the request with the change applied. It does not modify r.
func (r *request) with(change resume.Change) *request {
	if change.Add == "" && change.Drop == nil {
		return r
	}
	changed := *r
	changed.fields = slices.DeleteFunc(slices.Clone(r.fields), func(f field) bool { return slices.Contains(change.Drop, f.name) })
	for key, value := range gjson.Parse("{" + change.Add + "}").ForEach {
		changed.fields = append(changed.fields, field{key.Str, key.Raw, value.Raw})
	}
	return &changed
}

// encode returns a JSON body with the fields that keep accepts, or all fields if keep is nil, followed by the members in more.
func (r *request) encode(keep func(name string) bool, more string) []byte {
	size := len(more) + 3
	for _, f := range r.fields {
		size += len(f.key) + len(f.value) + 2
	}
	b := append(make([]byte, 0, size), '{')
	for _, f := range r.fields {
		if keep == nil || keep(f.name) {
			b = appendMember(b, f.key, f.value)
		}
	}
	if len(b) > 1 && more != "" {
		b = append(b, ',')
	}
	return append(append(b, more...), '}')
}
