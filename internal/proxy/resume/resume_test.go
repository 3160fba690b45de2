package resume

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"
)

func newStream(request string, chat bool) *Prompted {
	s, _ := NewPrompted(gjson.Parse(request).Get, chat)
	return s
}

func feed(t *testing.T, s Stream, events ...string) string {
	var out []byte
	for _, event := range events {
		var err error
		out, err = s.Event(out, []byte(event))
		require.NoError(t, err)
	}
	return string(out)
}

func text(s string) Detokenize { return func([]int32) (string, error) { return s, nil } }

const (
	role  = `{"id":"a","choices":[{"delta":{"role":"assistant"}}],"prompt_token_ids":[1]}`
	again = `{"id":"b","choices":[{"delta":{"role":"assistant"}}],"prompt_token_ids":[1,2]}`
)

func TestParsersAtTheSeam(t *testing.T) {
	const thought = `{"choices":[{"delta":{"reasoning":"so"},"token_ids":[2]}]}`
	s := newStream(`{}`, true)
	feed(t, s, role, thought)
	require.Empty(t, feed(t, s, `{"choices":[{"delta":{},"token_ids":[3]}]}`), "vLLM sends this only if it is asked for token ids")
	_, err := s.Continue(text("so<"))
	require.ErrorContains(t, err, "held back")
	change, err := s.Continue(text("so"))
	require.NoError(t, err)
	require.Contains(t, change.Add, `"prompt_token_ids":[1,2]`)
	require.Empty(t, feed(t, s, again))
	_, err = s.Event(nil, []byte(`{"choices":[{"delta":{"content":"x"},"token_ids":[3]}]}`))
	require.ErrorContains(t, err, "reasoning parser")

	s = newStream(`{"stop":"ab"}`, true)
	feed(t, s, role, thought)
	_, err = s.Continue(text("so"))
	require.Equal(t, stopsAndParser, err)

	s = newStream(`{"include_reasoning":false}`, true)
	feed(t, s, role, `{"choices":[{"delta":{"content":"x"},"token_ids":null}]}`)
	require.Equal(t, noIDs, s.Obstacle())
}

// vocabulary detokenizes token i to its ith word.
func vocabulary(words ...string) Detokenize {
	return func(ids []int32) (text string, _ error) {
		for _, id := range ids {
			text += words[id]
		}
		return text, nil
	}
}

func TestTextHeldBackBeforeTheSeam(t *testing.T) {
	for sent, token := range map[string]string{"a ": "a <", "<": "<<", "<think>a": "a"} {
		s := newStream(`{}`, true)
		feed(t, s, role, fmt.Sprintf(`{"choices":[{"delta":{"content":%q},"token_ids":[2]}]}`, sent))
		_, err := s.Continue(vocabulary("", "prompt", token))
		require.ErrorContains(t, err, "held back", sent)
	}
}

func TestTextAfterTheSeam(t *testing.T) {
	const call = `"delta":{"tool_calls":[{}]}`
	for _, c := range []struct {
		token, choice string
		right         bool
	}{
		{" b", `"delta":{"content":" b"}`, true},
		{" b<", `"delta":{"content":" b"}`, true},
		{" b", `"delta":{"content":"b"}`, false},
		{" b", `"delta":{"content":"<think> b"}`, false},
		{"</s>", `"delta":{},"finish_reason":"stop"`, true},
		{"[b](c)", `"delta":{},"finish_reason":"length"`, false},
		{`<tool_call>{"name"`, call, true},
		{`<tool_call>[{"name"`, call, false},
		{"\n<tool_call>{", call, false},
		{`{"name"`, call, false},
	} {
		s := newStream(`{}`, true)
		feed(t, s, role, `{"choices":[{"delta":{"content":"a"},"token_ids":[2]}]}`)
		_, err := s.Continue(vocabulary("", "prompt", "a", c.token))
		require.NoError(t, err)
		feed(t, s, again)
		out, err := s.Event(nil, []byte(`{"choices":[{`+c.choice+`,"token_ids":[3]}]}`))
		require.Equal(t, c.right, err == nil, "%v: %v", c, err)
		require.Equal(t, c.right, len(out) > 0, c)
	}
}

func TestShownTokensAreNeverTakenBack(t *testing.T) {
	s := newStream(`{"logprobs":true}`, true)
	feed(t, s, role, `{"choices":[{"delta":{"content":"x"},"token_ids":[2,3]}]}`)
	_, err := s.Continue(text("x\uFFFD"))
	require.ErrorContains(t, err, "within a character")
}

func TestUsageDetails(t *testing.T) {
	s := newStream(`{}`, true)
	feed(t, s, role, `{"choices":[{"delta":{"content":"x"},"token_ids":[2]}]}`)
	_, err := s.Continue(text("x"))
	require.NoError(t, err)
	require.Equal(t, `data: {"id":"a","usage":{"prompt_tokens":1,"completion_tokens":4,"prompt_tokens_details":{"cached_tokens":1}}}`+"\n\n", feed(t, s, again,
		`{"id":"b","usage":{"prompt_tokens":2,"completion_tokens":3,"completion_tokens_details":{},"prompt_tokens_details":{"cached_tokens":2}}}`))
}

// FuzzStream feeds events, one on each line. An empty line is a failure of the instance.
func FuzzStream(f *testing.F) {
	f.Add(`{"stop":["ab"],"logprobs":true}`, true, role+"\n"+`{"choices":[{"delta":{"content":"x"},"token_ids":[2]}]}`+"\n\n"+again+"\n"+
		`{"choices":[{"delta":{"content":"b"},"token_ids":[3],"finish_reason":null}],"usage":{"prompt_tokens":2}}`, "xa")
	f.Add(`{"logprobs":0}`, false, `{"choices":[{"text":"x","prompt_token_ids":[1],"token_ids":[2,3]}]}`+"\n\n"+
		`{"choices":[{"text":"y","prompt_token_ids":[1,2,3],"token_ids":[4],"logprobs":{"text_offset":[0],"tokens":["y"]}}]}`, "x")
	f.Fuzz(func(t *testing.T, request string, chat bool, events, detokenized string) {
		s := newStream(request, chat)
		var out []byte
		var err error
		for event := range strings.SplitSeq(events, "\n") {
			if event == "" {
				var change Change
				change, err = s.Continue(text(detokenized))
				require.True(t, json.Valid([]byte("{"+change.Add+"}")), change.Add)
			} else if event[0] == '{' && json.Valid([]byte(event)) {
				out, err = s.Event(out, []byte(event))
			}
			if err != nil || s.Finished() {
				break
			}
		}
		if s.Finished() {
			out = s.AppendEnd(out)
		}
		for line := range strings.SplitSeq(string(out), "\n") {
			require.True(t, line == "" || line == "data: [DONE]" || json.Valid([]byte(strings.TrimPrefix(line, "data: "))), line)
		}
	})
}

func BenchmarkEvent(b *testing.B) {
	s := newStream(`{}`, true)
	out, _ := s.Event(nil, []byte(role))
	event := []byte(`{"id":"chatcmpl-859ea7c2325d1dc2","object":"chat.completion.chunk","created":1798330889,"model":"tiny",` +
		`"choices":[{"index":0,"delta":{"content":"F"},"logprobs":null,"finish_reason":null,"token_ids":[40]}]}`)
	for b.Loop() {
		out, _ = s.Event(out[:0], event)
	}
}
