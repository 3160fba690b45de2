package openai

import (
	"crypto/rand"
	"fmt"
	"strings"
	"time"
)

// completion is a response body of either endpoint, or one chunk of a stream.
type completion struct {
	ID      string   `json:"id"`
	Object  string   `json:"object"`
	Created int64    `json:"created"`
	Model   string   `json:"model"`
	Choices []choice `json:"choices"`
	Usage   *usage   `json:"usage,omitempty"`
}

// choice is one element of a completion's choices. Exactly one of Text, Message and Delta is set.
type choice struct {
	Index    int           `json:"index"`
	Text     *string       `json:"text,omitempty"`
	Message  *message      `json:"message,omitempty"`
	Delta    *message      `json:"delta,omitempty"`
	Logprobs *struct{}     `json:"logprobs"` // always null
	Finish   *FinishReason `json:"finish_reason"`
	Trace    []tracedToken `json:"trace,omitempty"`
}

// message is the assistant's message in a chat response, or a part of it in a stream.
type message struct {
	Role    string `json:"role,omitempty"`
	Content string `json:"content"`
}

// tracedToken is what "trace": true adds for each token.
type tracedToken struct {
	ID         int32  `json:"id"`
	Rank       int    `json:"rank"`
	LogitsHash string `json:"logits_hash"` // in hexadecimal, because many JSON readers round 64-bit numbers
}

// usage holds the token counts of a response.
type usage struct {
	PromptTokens     int `json:"prompt_tokens"`
	CompletionTokens int `json:"completion_tokens"`
	TotalTokens      int `json:"total_tokens"`
}

// response is the output of one request: it accumulates deltas and formats them.
type response struct {
	req     *request
	header  completion
	usage   usage
	outputs []output // by choice
	open    int      // choices that have not finished
}

// output collects the text and the trace of one choice until take returns them.
type output struct {
	text   strings.Builder
	finish FinishReason
	trace  []tracedToken
}

func newResponse(req *request, model string, choices, promptTokens int) *response {
	prefix, object := "cmpl-", "text_completion"
	if req.chat {
		prefix, object = "chatcmpl-", "chat.completion"
		if req.stream {
			object += ".chunk"
		}
	}
	return &response{
		req:     req,
		header:  completion{ID: prefix + rand.Text(), Object: object, Created: time.Now().Unix(), Model: model},
		usage:   usage{PromptTokens: promptTokens, TotalTokens: promptTokens},
		outputs: make([]output, choices),
		open:    choices,
	}
}

func (r *response) add(d delta) {
	r.usage.CompletionTokens++
	r.usage.TotalTokens++
	out := &r.outputs[d.index]
	out.text.WriteString(d.text)
	if r.req.trace {
		out.trace = append(out.trace, tracedToken{d.token.ID, d.token.Rank, fmt.Sprintf("%016x", d.token.LogitsHash)})
	}
	out.finish = d.token.Finish
	if out.finish != "" {
		r.open--
	}
}

// take returns the output of a choice since the last call.
func (r *response) take(index int) choice {
	out := &r.outputs[index]
	c := choice{Index: index, Trace: out.trace}
	switch text := out.text.String(); {
	case !r.req.chat:
		c.Text = &text
	case r.req.stream:
		c.Delta = &message{Content: text}
	default:
		c.Message = &message{Role: "assistant", Content: text}
	}
	if out.finish != "" {
		c.Finish = &out.finish
	}
	out.text.Reset()
	out.trace = nil
	return c
}

func (r *response) chunk(c choice) completion {
	body := r.header
	body.Choices = []choice{c}
	return body
}

// final returns the whole body, or for a stream the chunk with the usage.
func (r *response) final() completion {
	body := r.header
	body.Choices, body.Usage = []choice{}, &r.usage
	if !r.req.stream {
		for i := range r.outputs {
			body.Choices = append(body.Choices, r.take(i))
		}
	}
	return body
}
