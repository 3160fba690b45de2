package proxy

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/model/tokenizer"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/prefix"
)

// Tokenize says where the tokens of a prompt come from.
type Tokenize string

// The sources of tokens.
const (
	Auto   Tokenize = "auto"   // like Engine if any instance publishes KV events, and otherwise like Text
	Engine Tokenize = "engine" // an instance's /tokenize
	Text   Tokenize = "text"   // every four bytes of text count as a token; such tokens never match KV events
)

const (
	tokenizeTimeout = 5 * time.Second
	maxTokens       = 1 << 21 // only this many tokens of a prompt are used for routing
	bytesPerToken   = 4
)

// describe returns what the scheduler needs to know about a request, and how its tokens were found. A prompt that cannot be
// tokenized is still routed, by its text; the engine then reports what is wrong with it.
func (c *call) describe(ctx context.Context) (policy.Request, string) {
	p, r := c.proxy, c.request
	if c.api.prompt == nil || p.cfg.Router {
		return policy.Request{}, ""
	}
	source := p.fleet.tokenSource(r.names, p.cfg.usesOwnKey(c.http.Header))
	engine, kind, mode := source.rank, promptKind{source.model, r.chat}, p.cfg.Tokenize
	tokenizable := c.api.completion || c.api == generateAPI
	var tokens []int32
	method := "text"
	if !r.chat && r.prompt.IsArray() {
		tokens, method = tokenIDs(r.prompt), "ids"
	} else if tokenizable && p.cfg.Tokenizer != nil && p.tokenChecks.trusts(kind) {
		tokens = p.tokenizeHere(ctx, r, engine)
		if tokens != nil {
			method = "tokenizer"
			c.checkTokens(kind, engine, tokens)
		}
	}
	if tokens == nil && tokenizable && engine != nil && (mode == Engine || mode == Auto && (source.fed || p.cfg.Tokenizer != nil)) {
		var err error
		if tokens, err = c.tokenizeAt(ctx, engine, p.engineHeader(engine.engine, c.http.Header, c.id)); err == nil {
			method = "engine"
		} else {
			method = "text, because " + engine.engine.URL + "/tokenize failed: " + err.Error()
		}
	}
	var media []gjson.Result
	if r.chat {
		media = mediaParts(r.prompt)
	}
	if tokens == nil {
		tokens = textTokens(r, media)
	} else if media != nil {
		markMedia(tokens, media)
	}
	salt, opaque := r.get("cache_salt").Str, media != nil || !tokenizable
	for _, name := range [...]string{"image_data", "video_data", "audio_data"} { // the media fields of /generate
		if r.has(name) {
			salt, opaque = salt+strconv.Itoa(int(mediaToken(r.get(name)))), true
		}
	}
	prompt := prefix.Hash(prefix.Root(source.adapter, salt), tokens, nil)
	prompt.Opaque = opaque
	short, _, _ := strings.Cut(method, ",")
	p.metrics.tokenized.WithLabelValues(short).Inc()
	return policy.Request{Prompt: prompt, Tokens: len(tokens) * max(r.batch, 1), MaxOutput: r.maxTokens}, method
}

func tokenIDs(list gjson.Result) []int32 {
	ids := make([]int32, 0, min(strings.Count(list.Raw, ",")+1, maxTokens))
	for _, id := range list.ForEach {
		if len(ids) == maxTokens {
			break
		}
		ids = append(ids, int32(id.Num))
	}
	return ids
}

// textTokens estimates a prompt's tokens from its bytes.
func textTokens(r *request, media []gjson.Result) (ids []int32) {
	if !r.chat {
		return appendText(nil, r.prompt.Str)
	}
	tools, system := r.get("tools").Raw, r.at(r.api.system).Raw
	size := len(tools) + len(system) + len(r.prompt.Raw)
	for _, part := range media {
		size += mediaTokens*bytesPerToken - len(part.Raw)
	}
	ids, at := appendText(appendText(make([]int32, 0, min(size/bytesPerToken, maxTokens)), tools), system), 0
	for _, part := range media {
		ids = appendText(ids, r.prompt.Raw[at:part.Index])
		token := mediaToken(part)
		for range min(mediaTokens, maxTokens-len(ids)) {
			ids = append(ids, token)
		}
		at = part.Index + len(part.Raw)
	}
	return appendText(ids, r.prompt.Raw[at:])
}

func appendText(ids []int32, text string) []int32 {
	n := min(len(text)/bytesPerToken, maxTokens-len(ids))
	ids = slices.Grow(ids, n)
	for i := range n {
		t := text[i*bytesPerToken:][:bytesPerToken]
		ids = append(ids, int32(t[0])|int32(t[1])<<8|int32(t[2])<<16|int32(t[3])<<24)
	}
	return ids
}

// templateField reports whether a field of a chat changes its prompt.
func templateField(name string) bool {
	switch name {
	case "tools", "documents", "chat_template", "chat_template_kwargs", "add_generation_prompt", "continue_final_message",
		"add_special_tokens", "reasoning_effort":
		return true
	}
	return false
}

// tokenizeHere tokenizes a prompt with the local tokenizer. It returns nil if the request has options that change its tokens, or if a chat
// has more than roles and texts.
func (p *Proxy) tokenizeHere(ctx context.Context, r *request, at *rank) []int32 {
	t := p.cfg.Tokenizer
	if slices.ContainsFunc(r.fields, func(f field) bool { return templateField(f.name) && f.value != "null" }) || p.tokenizing.Acquire(ctx, 1) != nil {
		return nil
	}
	defer p.tokenizing.Release(1)
	if !r.chat {
		tokens, _ := t.EncodePrompt(r.prompt.Str, maxTokens, p.cfg.Protocol == SGLang || at != nil && at.engine.sglang.Load())
		return tokens
	}
	text, err := t.Chat(plainMessages(r))
	if err != nil {
		return nil
	}
	tokens, _ := t.EncodeAtMost(text, maxTokens)
	return tokens
}

func plainMessages(r *request) []tokenizer.Message {
	const least = len(`{"role":"","content":""}`)
	messages := make([]tokenizer.Message, 0, min(int(r.prompt.Get("#").Int()), len(r.prompt.Raw)/least))
	for _, m := range r.prompt.ForEach {
		role, content := m.Get("role"), m.Get("content")
		if role.Type != gjson.String || content.Type != gjson.String || m.Get("tool_calls.0").Exists() ||
			m.Get("reasoning_content").Str != "" || m.Get("reasoning").Str != "" {
			return nil
		}
		messages = append(messages, tokenizer.Message{Role: role.Str, Content: content.Str})
	}
	return messages
}

// vllmTemplateArguments returns the JSON member chat_template_kwargs, extended by the arguments that vLLM adds for a chat request but not
// for /tokenize. It returns "" if there are no such arguments.
func vllmTemplateArguments(r *request) string {
	if !r.has("documents") && !r.has("reasoning_effort") {
		return ""
	}
	b, given := []byte{'{'}, r.get("chat_template_kwargs")
	for key, value := range given.ForEach {
		if overridden := (key.Str == "documents" || key.Str == "reasoning_effort") && r.has(key.Str); given.IsObject() && !overridden {
			b = appendMember(b, key.Raw, value.Raw)
		}
	}
	if r.has("documents") {
		b = appendMember(b, `"documents"`, r.get("documents").Raw)
	}
	if effort := r.get("reasoning_effort"); effort.Type != gjson.Null {
		b = appendMember(b, `"reasoning_effort"`, effort.Raw)
		if !given.Get("enable_thinking").Exists() {
			b = appendMember(b, `"enable_thinking"`, strconv.FormatBool(effort.Str != "none"))
		}
	}
	return `"chat_template_kwargs":` + string(b) + "}"
}

func (c *call) tokenizeAt(ctx context.Context, at *rank, header http.Header) ([]int32, error) {
	r, more := c.request, ""
	if !r.chat {
		if r.prompt.Type != gjson.String {
			return nil, errors.New("the prompt is not a text")
		}
		more = `"prompt":` + r.prompt.Raw
	}
	if r.chat && !c.proxy.fleet.isSGLang(at.engine) {
		more = vllmTemplateArguments(r)
	}
	ctx, cancel := context.WithTimeout(ctx, tokenizeTimeout)
	defer cancel()
	defer context.AfterFunc(at.life, cancel)()
	body := r.encode(func(name string) bool {
		return name == "model" || r.chat && name == "messages" || templateField(name) && (name != "chat_template_kwargs" || more == "")
	}, more)
	response, err := c.proxy.send(ctx, "tokenize", http.MethodPost, at.engine.URL+"/tokenize", header, body)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	memory := c.proxy.bodyAllowance()
	defer memory.release()
	answer, err := memory.readAll(response.Body, c.proxy.cfg.MaxBody)
	if err != nil {
		return nil, err
	}
	tokens := gjson.GetBytes(answer, "tokens")
	if response.StatusCode != http.StatusOK || !tokens.IsArray() {
		return nil, fmt.Errorf("status %d without tokens", response.StatusCode)
	}
	return tokenIDs(tokens), nil
}
