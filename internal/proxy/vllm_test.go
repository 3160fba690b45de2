package proxy

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"unicode/utf8"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/resume"
)

type object = map[string]any

// Tokens below 256 are bytes, and the others are these words. The model says them in turn. Some are parts of a character.
var words = []string{" one", " two", ".\n", "\nEND", " \xe2", "\x82", "\xac", " \"3\"", "é", "\xf0\x9f", "\x99\x82", " four", "<call>", " five"}

const mockContext = 40 // tokens

func mockText(ids []int) string {
	var b []byte
	for _, id := range ids {
		if id < 256 {
			b = append(b, byte(id))
		} else {
			b = append(b, words[id-256]...)
		}
	}
	return strings.ToValidUTF8(string(b), "\uFFFD")
}

func mockIDs(v gjson.Result) (ids []int) {
	for _, b := range []byte(v.Str) {
		ids = append(ids, int(b))
	}
	if v.IsArray() {
		_ = json.Unmarshal([]byte(v.Raw), &ids)
	}
	return ids
}

// death is how a stream ends early.
type death func(w http.ResponseWriter, r *http.Request, m *mockVLLM)

// mockVLLM imitates the streams of a plain vLLM 0.32 instance.
type mockVLLM struct {
	reasons                         bool // a chat's text is reasoning, whose trailing white space the parser holds back
	noChatIDs                       bool // it renders a chat's messages even if it is given token ids
	sick                            atomic.Bool
	plugin                          atomic.Bool                   // it has serry-vllm
	stalled, store, listed, metrics atomic.Value                  // texts: two headers of /health, the members of its model, and /metrics
	state                           atomic.Value                  // the text of resume.StateHeader
	dies                            func() (after int, how death) // for each stream; how may be nil
}

func loadText(v *atomic.Value) string {
	text, _ := v.Load().(string)
	return text
}

var mockClock atomic.Int64

func (m *mockVLLM) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	text, _ := io.ReadAll(r.Body)
	body := gjson.ParseBytes(text)
	mode := either(m.plugin.Load(), r.Header.Get(resume.Header), "")
	if mode != "" || m.plugin.Load() && r.URL.Path == "/health" {
		w.Header().Set(resume.Header, resume.Protocol)
	}
	switch {
	case m.sick.Load():
		answer(either(r.URL.Path == "/health", 503, 500), "application/json", engineDead)(w, r)
	case r.URL.Path == "/health":
		w.Header().Set(resume.StalledHeader, loadText(&m.stalled))
		w.Header().Set(resume.NotesHeader, either(loadText(&m.stalled) != "", resume.State, ""))
		w.Header().Set(resume.StateHeader, either(r.Header.Get(resume.ReportHeader) != "", loadText(&m.state), ""))
		w.Header().Set(resume.StoreHeader, loadText(&m.store))
	case r.URL.Path == "/metrics":
		fmt.Fprint(w, loadText(&m.metrics))
	case r.URL.Path == "/v1/models":
		fmt.Fprintf(w, `{"data":[{%s,"owned_by":"vllm"}]}`, cmp.Or(loadText(&m.listed), `"id":"mock"`))
	case r.Method == "GET":
		w.WriteHeader(http.StatusNotFound)
	case r.URL.Path == "/detokenize":
		_ = json.NewEncoder(w).Encode(object{"prompt": mockText(mockIDs(body.Get("tokens")))})
	case !body.Get("stream").Bool():
		fmt.Fprint(w, `{"choices":[{"text":"xxx","finish_reason":"length"}]}`)
	default:
		w.Header().Set("Content-Type", eventStream)
		after, how := m.dies()
		var blocks []string
		if mode != "" || r.URL.Path == messagesPath {
			blocks = pluginBlocks(body, r.URL.Path, mode)
		} else {
			for _, event := range m.events(body, r.URL.Path == chatPath, r.Header.Get(requestIDHeader)) {
				blocks = append(blocks, "data: "+event)
			}
		}
		for i, block := range blocks {
			if i == after && how != nil {
				how(w, r, m)
				return
			}
			fmt.Fprintf(w, "%s\n\n", block)
			_ = http.NewResponseController(w).Flush()
		}
	}
}

const engineDead = `{"error":{"message":"EngineCore encountered an issue.","type":"InternalServerError","param":null,"code":500}}`

func (m *mockVLLM) events(body gjson.Result, chat bool, id string) (events []string) {
	prompt, limit := mockIDs(body.Get("prompt")), int(cmp.Or(body.Get("max_tokens").Int(), 16))
	if chat {
		prompt = mockIDs(body.Get("kv_transfer_params.prompt_token_ids"))
		if prompt == nil || m.noChatIDs {
			prompt = mockIDs(body.Get("messages.0.content"))
		}
		limit = int(cmp.Or(body.Get("max_completion_tokens").Int(), body.Get("max_tokens").Int(), mockContext))
	}
	limit = min(limit, mockContext-len(prompt))
	ids, created := slices.Clone(prompt), mockClock.Add(1)
	usage := func() object {
		return object{"prompt_tokens": len(prompt), "completion_tokens": len(ids) - len(prompt), "total_tokens": len(ids)}
	}
	emit := func(event object, choices ...object) {
		event["id"], event["created"], event["choices"] = id, created, append([]object{}, choices...)
		if len(choices) == 0 || body.Get("stream_options.continuous_usage_stats").Bool() {
			event["usage"] = usage()
		}
		b, _ := json.Marshal(event)
		events = append(events, string(b))
	}
	ifAsked := func(ids []int) []int { return either(body.Get("return_token_ids").Bool(), ids, nil) }
	if chat {
		emit(object{"prompt_token_ids": ifAsked(prompt)}, object{"delta": object{"role": "assistant", "content": ""}})
	}
	include, hold := body.Get("include_stop_str_in_output").Bool(), 0
	for _, stop := range body.Get("stop").Array() {
		hold = max(hold, either(include, 0, utf8.RuneCountInString(stop.Str)-1))
	}
	known := mockText(prompt)
	if strings.HasSuffix(known, "\uFFFD") { // the detokenizer then takes the whole prompt for new text
		known = ""
	}
	var output string
	var finish, stopReason any
	for sent, offset, from := 0, 0, len(prompt); finish == nil; {
		ids = append(ids, 256+max(ids[len(ids)-1]-255, 0)%len(words))
		count, old := len(ids)-len(prompt), len(output)
		if all := mockText(ids); !strings.HasSuffix(all, "\uFFFD") {
			output = all[len(known):]
		}
		if count >= limit {
			finish = "length"
		}
		for _, stop := range body.Get("stop").Array() {
			start := max(0, old-len(stop.Str)+1)
			if i := strings.Index(output[start:], stop.Str); i >= 0 && count > int(body.Get("min_tokens").Int()) {
				output, finish, stopReason = output[:start+i+either(include, len(stop.Str), 0)], "stop", stop.Str
				break
			}
		}
		if finish == nil && len(ids)-from < int(body.Get("stream_interval").Int()) {
			continue
		}
		ready := []rune(output)
		if finish == nil {
			ready = ready[:max(0, len(ready)-hold)]
		}
		text := either(m.reasons, strings.TrimRight(string(ready), "\n"), string(ready))[sent:]
		choice := object{"finish_reason": finish, "stop_reason": stopReason, "token_ids": ifAsked(ids[from:]), "logprobs": nil}
		var tokens []string
		var offsets []int
		for _, id := range ids[from:] {
			tokens, offsets = append(tokens, mockText([]int{id})), append(offsets, offset)
			offset += utf8.RuneCountInString(mockText([]int{id}))
		}
		if body.Get("logprobs").Exists() {
			choice["logprobs"] = either(chat, object{"content": tokens}, object{"tokens": tokens, "text_offset": offsets})
		}
		switch {
		case !chat:
			choice["text"], choice["prompt_token_ids"] = text, either(from == len(prompt), ifAsked(prompt), nil)
		case body.Get("tools").Exists() && strings.Contains(output, "<call>"):
			choice["delta"] = object{"tool_calls": []object{{"index": 0}}}
		default:
			choice["delta"] = object{either(m.reasons, "reasoning", "content"): text}
		}
		emit(object{}, choice)
		sent, from = sent+len(text), len(ids)
	}
	if body.Get("stream_options.include_usage").Bool() {
		emit(object{})
	}
	return append(events, "[DONE]")
}

const pluginTokens = 5 // of each choice

// pluginBlocks returns the events and comments of an instance with the plugin. Its model never says a token twice, so only a replay
// gives the same text again. The last event of a choice repeats the whole text, and the third token has no event of its own.
func pluginBlocks(body gjson.Result, path, mode string) (blocks []string) {
	stamp, named := mockClock.Add(1), path != chatPath
	response := cmp.Or(body.Get("request_id").Str, fmt.Sprint("resp_", stamp))
	emit := func(kind string, choice int, members string) {
		if named {
			blocks = append(blocks, fmt.Sprintf("event: %s\ndata: {\"type\":%[1]q,%s}", kind, members))
		} else {
			blocks = append(blocks, fmt.Sprintf(`data: {"id":"chat_%d","created":%[1]d,"choices":[{"index":%d,%s}]}`, stamp, choice, members))
		}
	}
	if path == responsesAPI.path {
		emit("response.created", 0, fmt.Sprintf(`"response":{"id":%q,"created_at":%d}`, response, stamp))
	}
	texts := make([]string, max(body.Get("n").Int(), 1))
	for position := range pluginTokens {
		for choice := range texts {
			token := body.Get(fmt.Sprintf("%s.chunks.#(choice==%d)#|%d.token", resume.Field, choice, position)).Int()
			if token == 0 || mode != resume.Replay {
				token = mockClock.Add(1)
				if mode != "" {
					blocks = append(blocks, fmt.Sprintf(`: serry chunk 1 {"choice":%d,"token":%d}`, choice, token))
				}
			}
			text, call := fmt.Sprint(" ", token), fmt.Sprintf("call_%d_%d", stamp, choice)
			if position == 0 {
				emit("response.output_item.added", choice, fmt.Sprintf(`"item":{"id":%q}`, call))
			}
			if position == 2 {
				continue
			}
			texts[choice] += text
			emit("delta", choice, fmt.Sprintf(`"item_id":%q,"text":%q`, call, text))
			if position == pluginTokens-1 {
				last := either(path == messagesPath, "message_stop", "response.completed")
				emit(last, choice, fmt.Sprintf(`"finish_reason":"stop","response":{"id":%q,"output":[{"id":%q,"text":%q}]}`, either(named, response, ""), call, texts[choice]))
			}
		}
	}
	if !named {
		blocks = append(blocks, "data: [DONE]")
	}
	return blocks
}
