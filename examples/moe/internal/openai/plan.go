package openai

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"

	"github.com/serry-project/serry/internal/model/tokenizer"
)

// defaultCompletionTokens is OpenAI's default for max_tokens in /v1/completions.
const defaultCompletionTokens = 16

// plan checks a request against the model, and returns the engine's request for each choice and the number of prompt
// tokens. Choice j of a prompt samples with seed+j.
func (r *request) plan(tok *tokenizer.Tokenizer, m Model) (choices []Request, promptTokens int, err error) {
	if r.model != "" && r.model != m.Name {
		return nil, 0, unknownModel(r.model, m)
	}
	if err := checkTokens("stop_token_ids", r.stopTokens, m); err != nil {
		return nil, 0, err
	}
	base := Request{Temperature: r.temperature, TopP: r.topP, TopK: r.topK, StopTokens: r.stopTokens}
	if r.topP == 0 { // only the likeliest token is left
		base.Temperature, base.TopP = 0, 1
	}
	if !r.ignoreEOS {
		base.StopTokens = slices.Concat(tok.EOS(), r.stopTokens)
	}
	prompts := r.prompts
	if r.chat {
		text, err := tok.Chat(r.messages)
		if err != nil {
			return nil, 0, newError(http.StatusBadRequest, "invalid_value", "messages", "%v", err)
		}
		prompts = []prompt{{text: text}}
	}
	for _, p := range prompts {
		if base.Prompt, err = p.tokens(r.inputParam(), tok, m); err != nil {
			return nil, 0, err
		}
		if base.MaxTokens, err = r.completionLimit(len(base.Prompt), m); err != nil {
			return nil, 0, err
		}
		promptTokens += len(base.Prompt)
		for j := range r.n {
			base.Seed = rand.Uint64()
			if r.seed != nil {
				base.Seed = *r.seed + uint64(j)
			}
			choices = append(choices, base)
		}
	}
	return choices, promptTokens, nil
}

func unknownModel(name string, m Model) error {
	return newError(http.StatusNotFound, "model_not_found", "model", "the model %q does not exist; this server has %q", excerpt(name), m.Name)
}

func (p prompt) tokens(param string, tok *tokenizer.Tokenizer, m Model) ([]int32, error) {
	ids := p.ids
	if ids == nil {
		var err error
		if param == "messages" { // the chat template has written the BOS token, if there is one
			ids, err = tok.EncodeAtMost(p.text, m.Context)
		} else {
			ids, err = tok.EncodePrompt(p.text, m.Context, false)
		}
		if errors.Is(err, tokenizer.ErrTooLong) {
			return nil, contextExceeded(param, m, "the prompt has more than that; shorten it")
		} else if err != nil {
			return nil, invalid(param, "cannot be tokenized: %v", err)
		}
	}
	if len(ids) == 0 {
		return nil, invalid(param, "must not be empty")
	}
	return ids, checkTokens(param, ids, m)
}

func checkTokens(param string, ids []int32, m Model) error {
	for _, id := range ids {
		if id < 0 || int(id) >= m.Vocab {
			return invalid(param, "has token id %d; the model's ids are 0 to %d", id, m.Vocab-1)
		}
	}
	return nil
}

// completionLimit returns max_tokens, or its default, for a prompt of the given length.
func (r *request) completionLimit(promptTokens int, m Model) (int, error) {
	room := m.Context - promptTokens
	switch {
	case room < 1:
		return 0, contextExceeded(r.inputParam(), m, fmt.Sprintf("the prompt has %d, which leaves none for the answer; shorten it", promptTokens))
	case r.maxTokens > room:
		return 0, contextExceeded(r.inputParam(), m, fmt.Sprintf("the prompt has %d and max_tokens is %d; shorten the prompt or set max_tokens to at most %d",
			promptTokens, r.maxTokens, room))
	case r.maxTokens > 0:
		return r.maxTokens, nil
	case !r.chat:
		return min(room, defaultCompletionTokens), nil
	case m.DefaultMaxTokens > 0:
		return min(room, m.DefaultMaxTokens), nil
	}
	return room, nil
}

func contextExceeded(param string, m Model, detail string) error {
	return newError(http.StatusBadRequest, "context_length_exceeded", param, "this model's maximum context length is %d tokens, but %s", m.Context, detail)
}
