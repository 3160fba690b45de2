// Package mockengine imitates the HTTP side of vLLM and SGLang without a model. A decoder answers only after the prefiller that
// its request names has been asked for the same transfer, so a proxy that speaks a protocol wrongly gets no answer.
package mockengine

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/policy"
)

// Model is the name of the model that the engines serve.
const Model = "mock"

// Fabric connects the engines of one deployment. The zero value is ready.
type Fabric struct {
	mu        sync.Mutex
	transfers map[string]chan struct{}
}

// Unmatched returns the number of transfers for which only one side's request has arrived. As in vLLM, cancelling that request does not
// free the transfer.
func (f *Fabric) Unmatched() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return len(f.transfers)
}

// meet registers one side of a transfer. If wait is set, it blocks until the other side has registered too, and returns false if ctx ends
// first.
func (f *Fabric) meet(ctx context.Context, transfer string, wait bool) bool {
	f.mu.Lock()
	met, second := f.transfers[transfer]
	if second {
		close(met)
		delete(f.transfers, transfer)
	} else {
		met = make(chan struct{})
		if f.transfers == nil {
			f.transfers = map[string]chan struct{}{}
		}
		f.transfers[transfer] = met
	}
	f.mu.Unlock()
	if !wait {
		return true
	}
	select {
	case <-met:
		return true
	case <-ctx.Done():
		return false
	}
}

// Engine is one server. It is also its own bootstrap server. The fields must not change while it serves.
type Engine struct {
	Fabric   *Fabric
	Role     policy.Role
	Port     int           // the port at which it serves
	ID       string        // Mooncake's engine id
	Ranks    int           // data-parallel ranks; 0 means 1
	Adapters []string      // the LoRA adapters that it lists
	Interval time.Duration // the time between tokens
	Text     func() string // returns the next token's text, which must need no JSON escapes; "x" if nil

	SGLang   bool            // imitate SGLang: accept any model name, and make /health wait for Busy
	Busy     <-chan struct{} // if set, requests wait until it is closed; one that is cancelled before then transfers nothing
	Generate <-chan struct{} // if set, a decoder that has its blocks waits until it is closed
	Reused   int             // if not 0, the cached tokens in the usage; a vLLM decoder reports its whole prompt
}

// PromptTokens is the length that usage gives for any prompt.
const PromptTokens = 1000

// await waits until c is closed, and reports false if the request was cancelled. A nil channel counts as closed.
func await(r *http.Request, c <-chan struct{}) bool {
	if c == nil {
		return true
	}
	select {
	case <-c:
	case <-r.Context().Done():
	}
	return r.Context().Err() == nil
}

// serves reports whether the engine has the model that a request names. If not, it answers 404, as vLLM does.
func (e *Engine) serves(w http.ResponseWriter, body gjson.Result) bool {
	if model := body.Get("model").Str; e.SGLang || model == "" || model == Model || slices.Contains(e.Adapters, model) {
		return true
	}
	w.WriteHeader(http.StatusNotFound)
	fmt.Fprint(w, `{"error":{"message":"no such model","code":404}}`)
	return false
}

func (e *Engine) usage(body gjson.Result, tokens int64) string {
	if e.Reused == 0 {
		return fmt.Sprintf(`"usage":{"completion_tokens":%d}`, tokens)
	}
	cached := e.Reused
	if body.Get("kv_transfer_params.do_remote_prefill").Bool() {
		cached = PromptTokens
	}
	return fmt.Sprintf(`"usage":{"prompt_tokens":%d,"prompt_tokens_details":{"cached_tokens":%d},"completion_tokens":%d}`, PromptTokens, cached, tokens)
}

func (e *Engine) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	type object = map[string]any
	var answer any
	switch r.URL.Path {
	case "/v1/completions", "/v1/chat/completions":
		e.complete(w, r)
		return
	case "/health", "/health_generate":
		if e.SGLang {
			await(r, e.Busy)
		}
	case "/query":
		ranks := object{}
		for i := range max(e.Ranks, 1) {
			ranks[strconv.Itoa(i)] = object{"engine_id": e.ID + "_dp" + strconv.Itoa(i)}
		}
		answer = ranks
	case "/v1/models":
		models := []object{{"id": Model, "object": "model", "parent": nil}}
		for _, name := range e.Adapters {
			models = append(models, object{"id": name, "object": "model", "parent": Model})
		}
		answer = object{"object": "list", "data": models}
	case "/server_info", "/get_server_info", "/model_info", "/get_model_info":
		answer = object{"model_path": Model, "served_model_name": Model, "is_generation": true, "dp_size": 1}
	case "/tokenize": // a token is a byte
		body, _ := io.ReadAll(r.Body)
		if !e.serves(w, gjson.ParseBytes(body)) {
			return
		}
		tokens := []int{}
		for _, b := range []byte(gjson.GetBytes(body, "prompt").Str + gjson.GetBytes(body, "messages.#.content").Raw) {
			tokens = append(tokens, int(b))
		}
		answer = object{"tokens": tokens}
	default:
		http.NotFound(w, r)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(answer)
}

// transfer performs this engine's side of the transfer protocol that the request uses. more has JSON members to add to the answer.
func (e *Engine) transfer(r *http.Request, body gjson.Result) (more string, ok bool) {
	ctx, kv, room := r.Context(), body.Get("kv_transfer_params"), body.Get("bootstrap_room")
	switch id := kv.Get("transfer_id").Str; {
	// Hang as SGLang does: all samples get the same room, but each waits for a transfer of its own.
	case room.Exists() && body.Get("n").Int() > 1:
		<-ctx.Done()
		return "", false
	case room.Exists():
		port := body.Get("bootstrap_port").Array()
		return "", len(port) > 0 && (e.Role != policy.Prefill || port[0].Int() == int64(e.Port)) && e.Fabric.meet(ctx, room.Raw, true)
	case e.Role == policy.Prefill && (!kv.Get("do_remote_decode").Bool() || body.Get("max_tokens").Int() != 1 || body.Get("stream").Bool()):
		return "", false
	case e.Role == policy.Prefill && id != "":
		return "", e.Fabric.meet(ctx, fmt.Sprintf("%s http://127.0.0.1:%d %s_dp%s", id, e.Port, e.ID, r.Header.Get("X-Data-Parallel-Rank")), false)
	case e.Role == policy.Prefill:
		id = rand.Text()
		return `,"kv_transfer_params":{"do_remote_prefill":true,"remote_request_id":"` + id + `"}`, e.Fabric.meet(ctx, id, false)
	case !kv.Exists():
		return "", true
	case id != "":
		return "", kv.Get("do_remote_prefill").Bool() && e.Fabric.meet(ctx, id+" "+kv.Get("remote_bootstrap_addr").Str+" "+kv.Get("remote_engine_id").Str, true)
	}
	return "", e.Fabric.meet(ctx, kv.Get("remote_request_id").Str, true)
}

func (e *Engine) complete(w http.ResponseWriter, r *http.Request) {
	text, _ := io.ReadAll(r.Body)
	body := gjson.ParseBytes(text)
	w.Header().Set("Content-Type", "application/json")
	if !e.serves(w, body) || !await(r, e.Busy) {
		return
	}
	more, ok := e.transfer(r, body)
	if !ok {
		w.WriteHeader(http.StatusBadRequest)
		fmt.Fprint(w, `{"error":{"message":"wrong transfer parameters","code":400}}`)
		return
	}
	if !await(r, e.Generate) {
		return
	}
	tokens := body.Get("max_tokens").Int()
	if e.Role == policy.Prefill || tokens < 1 {
		tokens = 1
	}
	const head = `{"id":"cmpl-mock","object":"text_completion","created":1,"model":"` + Model + `","choices":[{"index":0,"logprobs":null,"text":"`
	if !body.Get("stream").Bool() {
		var all []byte
		for range tokens {
			all = append(all, e.text()...)
		}
		fmt.Fprintf(w, `%s%s","finish_reason":"length"}],%s%s}`, head, all, e.usage(body, tokens), more)
		return
	}
	w.Header().Set("Content-Type", "text/event-stream; charset=utf-8")
	var event []byte
	for i := range tokens {
		if i > 0 {
			time.Sleep(e.Interval)
		}
		event = append(append(append(event[:0], "data: "+head...), e.text()...), `","finish_reason":null}]}`+"\n\n"...)
		if _, err := w.Write(event); err != nil || http.NewResponseController(w).Flush() != nil {
			return
		}
	}
	if body.Get("stream_options.include_usage").Bool() {
		fmt.Fprintf(w, "data: {\"choices\":[],%s}\n\n", e.usage(body, tokens))
	}
	fmt.Fprint(w, "data: [DONE]\n\n")
}

func (e *Engine) text() string {
	if e.Text == nil {
		return "x"
	}
	return e.Text()
}
