package resume

import (
	"maps"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"
	"github.com/tidwall/gjson"
)

// labelDepth bounds the search for labels. The deepest one, the id of a chat's tool call, is at depth 6.
const labelDepth = 8

// history remembers the events that a client has received, so that it can recognize them when another instance sends them again.
//
// An event consists of content, which must be identical when it is repeated, and labels, which each instance chooses itself: ids, creation
// times and the model's name. A repeated event shows which of the new instance's labels corresponds to which label that the client knows.
type history struct {
	choices map[int64]*sequence // by the index of the choice; noChoice for all other events
	top     map[string]string   // the top-level labels of the first event, by name
	renamed map[string]string   // maps the current instance's labels to those that the client knows

	sameModel bool // the current instance has compared its model with the stream's, so the model's name may differ

	scratch parsed
}

const noChoice = -1

// sequence holds the events of one choice. Their order is the same on every instance, unlike the order among choices.
type sequence struct {
	sums     []uint64 // a hash of each event's content
	runs     []labelRun
	repeated int // how many of the events the current instance has sent
	run      int // the index in runs for the last repeated event
}

// labelRun holds the labels that consecutive events share, starting with the event at index from.
type labelRun struct {
	from   int
	labels []string
}

// parsed is an event, split into content and labels. It is valid until the next one is read.
type parsed struct {
	raw    string
	choice int64
	digest xxhash.Digest
	labels []label
}

// label is a JSON value that each instance chooses itself, such as an id. offset is its position in the event's text.
type label struct {
	name, value string
	offset      int
	top         bool
}

func (h *history) read(root gjson.Result) *parsed {
	e := &h.scratch
	e.raw, e.choice, e.labels = root.Raw, noChoice, e.labels[:0]
	e.digest.Reset()
	e.walk(root, 1)
	return e
}

func (e *parsed) walk(parent gjson.Result, depth int) {
	parent.ForEach(func(key, value gjson.Result) bool {
		name := key.Str
		if depth == 1 && name == "choices" && value.Get("0").Exists() {
			e.choice = value.Get("0.index").Int()
		}
		// SGLang's /generate has meta_info, most of whose members depend on the instance.
		if depth == 1 && name == "meta_info" {
			e.choice = parent.Get("index").Int()
			if id := value.Get("id"); id.Type == gjson.String {
				e.labels = append(e.labels, label{"id", id.Raw, id.Index, false})
			}
			_, _ = e.digest.WriteString(value.Get("finish_reason").Raw)
			return true
		}
		// A later release of the engine may add members that are null unless a request asks for them.
		if value.Type == gjson.Null && key.Type == gjson.String {
			return true
		}
		switch name {
		// These members depend on the instance, and no later event refers to them, so they are neither content nor labels.
		case "usage", "sglext", "metadata", "metrics", "system_fingerprint", "max_output_tokens", "signature":
			return true
		}
		_, _ = e.digest.WriteString(key.Raw)
		switch {
		case isLabel(name) && (value.Type == gjson.String || value.Type == gjson.Number):
			e.labels = append(e.labels, label{name, value.Raw, value.Index, depth == 1})
		case value.Type == gjson.JSON && depth < labelDepth && name != "logprobs" && !strings.HasSuffix(name, "token_ids"):
			e.walk(value, depth+1)
		default:
			_, _ = e.digest.WriteString(value.Raw)
		}
		_, _ = e.digest.WriteString(",")
		return true
	})
}

func isLabel(name string) bool {
	return name == "id" || name == "item_id" || name == "call_id" || name == "created" || name == "created_at" || name == "model"
}

// clone returns a copy of the history. The copy shares the backing arrays of the lists, which are only appended to.
func (h *history) clone() history {
	c := history{top: h.top, renamed: maps.Clone(h.renamed)}
	if h.choices != nil {
		c.choices = make(map[int64]*sequence, len(h.choices))
		for choice, s := range h.choices {
			c.choices[choice] = new(*s)
		}
	}
	return c
}

// rewind prepares for a new instance, which will send all events again from the first one.
func (h *history) rewind() {
	h.renamed, h.sameModel = map[string]string{}, false
	for _, s := range h.choices {
		s.repeated, s.run = 0, 0
	}
}

// repeat matches an event against the history. again is true if the client already has an event at this position, and same is true if the
// two have the same content.
func (h *history) repeat(e *parsed) (again, same bool) {
	s := h.choices[e.choice]
	if s == nil || s.repeated == len(s.sums) {
		return false, false
	}
	if s.run+1 < len(s.runs) && s.runs[s.run+1].from == s.repeated {
		s.run++
	}
	known := s.runs[s.run].labels
	if s.sums[s.repeated] != e.digest.Sum64() || len(known) != len(e.labels) {
		return true, false
	}
	for i, l := range e.labels {
		if l.name == "model" && l.value != known[i] && !h.sameModel {
			return true, false
		}
		if _, ok := h.renamed[l.value]; !ok && l.value != known[i] {
			h.renamed[strings.Clone(l.value)] = known[i]
		}
	}
	s.repeated++
	return true, true
}

// behind reports whether the current instance has yet to repeat some of the events that the client has.
func (h *history) behind() bool {
	for _, s := range h.choices {
		if s.repeated < len(s.sums) {
			return true
		}
	}
	return false
}

// known returns the value under which the client knows a label. A new choice's first event may arrive before any repeated event has shown
// the mapping, so unmapped top-level labels get the values of the stream's first event.
func (h *history) known(l label) string {
	if first, ok := h.top[l.name]; ok && l.top && h.renamed != nil && h.renamed[l.value] == "" {
		return first
	}
	if known, ok := h.renamed[l.value]; ok {
		return known
	}
	return l.value
}

// appendRenamed appends a new event with the labels that the client knows.
func (h *history) appendRenamed(out []byte, e *parsed) []byte {
	copied := 0
	for _, l := range e.labels {
		if known := h.known(l); known != l.value {
			out = append(append(out, e.raw[copied:l.offset]...), known...)
			copied = l.offset + len(l.value)
		}
	}
	return append(out, e.raw[copied:]...)
}

// add remembers a new event, and returns about how many bytes that takes.
func (h *history) add(e *parsed) (size int) {
	if h.choices == nil {
		h.choices, h.top = map[int64]*sequence{}, map[string]string{}
		for _, l := range e.labels {
			if l.top && l.name != "item_id" {
				h.top[strings.Clone(l.name)] = strings.Clone(l.value)
			}
		}
	}
	s := h.choices[e.choice]
	if s == nil {
		s, size = &sequence{}, 128
		h.choices[e.choice] = s
	}
	if len(s.runs) == 0 || !slices.EqualFunc(s.runs[len(s.runs)-1].labels, e.labels, func(old string, l label) bool { return old == h.known(l) }) {
		run := labelRun{from: len(s.sums)}
		for _, l := range e.labels {
			run.labels = append(run.labels, strings.Clone(h.known(l)))
			size += len(l.value) + 16
		}
		s.runs, size = append(s.runs, run), size+32
	}
	s.sums = append(s.sums, e.digest.Sum64())
	s.repeated = len(s.sums)
	return size + 8
}
