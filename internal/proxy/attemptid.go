package proxy

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"strconv"
	"strings"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/resume"
)

// attemptID is the id under which the engines know an attempt. It is the client's id with a random tag, which the
// proxy removes from the answer again.
//
// Engines abort requests by id, SGLang even by a prefix of its rid, and once more after the response has ended. Without
// the tag, the end of one attempt would abort the next one, or another client's request.
type attemptID struct {
	tags   tags          // nil if the proxy has drawn the request's id, and no attempt has used it yet
	name   string        // what vLLM makes its own ids of
	header string        // the value of requestIDHeader; "" if the body has the id, because the header would win
	change resume.Change // puts the tags into the body's ids
}

// newAttemptID returns the id of the call's next attempt.
func (c *call) newAttemptID() (id attemptID) {
	r, header := c.request, c.http.Header.Get(requestIDHeader)
	var inBody, rid gjson.Result
	if c.api != responsesAPI { // there, request_id is the name under which the response is stored
		inBody = r.get("request_id")
	}
	if !r.has("session_params") { // the later requests of an SGLang session refer to it
		rid = r.get("rid")
	}
	if c.tries == 0 && header == "" && inBody.Str == "" && rid.Type == gjson.Null {
		return attemptID{name: c.id, header: c.id}
	}
	suffix := "-" + rand.Text()[:tagLength]
	if c.tries > 0 {
		suffix += "-retry" + strconv.Itoa(c.tries)
	}
	id.tags, id.name = tags{[]byte(suffix)}, cmp.Or(header, inBody.Str, c.id)+suffix
	id.header = either(header == "" && inBody.Str != "", "", id.name)
	if inBody.Str != "" {
		id.change.Set("request_id", strings.TrimSuffix(inBody.Raw, `"`)+suffix+`"`)
	}
	if rid.Type != gjson.Null {
		prefix := rand.Text()[:tagLength] + "-"
		id.tags = append(id.tags, []byte(prefix))
		id.change.Set("rid", prefixed(prefix, rid))
	}
	return id
}

// prefixed returns the JSON text of an id, or of a list of them, behind a tag.
func prefixed(tag string, id gjson.Result) string {
	one := func(id gjson.Result) string {
		if id.Type != gjson.String {
			return id.Raw
		}
		return `"` + tag + id.Raw[1:]
	}
	if !id.IsArray() {
		return one(id)
	}
	var all []string
	for _, each := range id.ForEach {
		all = append(all, one(each))
	}
	return "[" + strings.Join(all, ",") + "]"
}

// tagLength is so long that no model generates a tag by chance.
const tagLength = 16

// tags are the texts that the proxy has added to an attempt's ids.
type tags [][]byte

// remove takes them out of a part of an answer, in place.
func (all tags) remove(text []byte) []byte {
	for _, tag := range all {
		out := text[:0]
		for found := true; found; {
			var before []byte
			before, text, found = bytes.Cut(text, tag)
			out = append(out, before...)
		}
		text = out
	}
	return text
}
