package openai

import (
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/model/tokenizer"
)

var smallModel = Model{Name: "m", Context: 64, Vocab: testModel.Vocab}

func planBody(tok *tokenizer.Tokenizer, body string, chat bool) ([]Request, error) {
	r, err := decodeRequest([]byte(body), chat)
	if err != nil {
		return nil, err
	}
	choices, _, err := r.plan(tok, smallModel)
	return choices, err
}

// refused maps a body to a part of its error. Bodies with "messages" go to the chat endpoint.
var refused = map[string]string{
	``:                       "not valid JSON",
	`{"prompt": "x"} {}`:     "not valid JSON",
	`[]`:                     "must be a JSON object",
	`null`:                   "must be a JSON object",
	"{\"prompt\": \"\xe9\"}": "not valid UTF-8",
	`{}`:                     "prompt is required",
	`{"prompt": []}`:         "prompt is required",
	`{"prompt": ""}`:         "prompt must not be empty",
	`{"prompt": [[]]}`:       "prompt must not be empty",
	`{"prompt": 5}`:          "prompt must be a string",
	`{"prompt": [1, null]}`:  "prompt must be a list of token ids",
	`{"prompt": [1.5]}`:      "prompt must be a list of token ids",
	`{"prompt": [-1]}`:       "token id -1",
	`{"prompt": [272]}`:      "ids are 0 to 271",

	`{"prompt": "` + strings.Repeat("x", 65) + `"}`: "maximum context length is 64 tokens, but the prompt has more",
	`{"prompt": "` + strings.Repeat("x", 64) + `"}`: "the prompt has 64, which leaves none",
	`{"prompt": "x", "max_tokens": 64}`:             "set max_tokens to at most 63",
	`{"prompt": "x", "max_tokens": 0}`:              "max_tokens must be an integer from 1",
	`{"prompt": "x", "max_tokens": "5"}`:            `not "5"`,
	`{"prompt": "x", "temperature": 2.1}`:           "temperature must be a number from 0 to 2",
	`{"prompt": "x", "top_p": -0.1}`:                "top_p must be a number from 0 to 1",
	`{"prompt": "x", "seed": 1.5}`:                  "seed must be a 64-bit integer",
	`{"prompt": "x", "stop": [1]}`:                  "stop must be a string or a list of strings",
	`{"prompt": "x", "stream": "yes"}`:              "stream must be true or false",
	`{"prompt": ["x", "y"], "n": 65}`:               "at most 128 choices",
	`{"prompt": "x", "presence_penalty": 0.5}`:      "presence_penalty is not supported by this server; remove it or set it to 0",
	`{"prompt": "x", "logprobs": 0}`:                "logprobs is not supported",
	`{"prompt": "x", "echo": true}`:                 "echo is not supported",
	`{"prompt": "x", "temprature": 0}`:              `unknown parameter "temprature"`,

	`{"messages": []}`:                                 "messages is required",
	`{"messages": "hi"}`:                               "messages must be a list",
	`{"messages": [{"content": "x"}]}`:                 "messages[0].role is missing",
	`{"messages": [{"role": "tool", "content": "x"}]}`: "messages[0].role must be one of",
	`{"messages": [{"role": "user"}]}`:                 "messages[0].content is missing",

	`{"messages": [{"role": "user", "content": [{"type": "image_url"}]}]}`: `messages[0].content[0] has type "image_url"`,
	`{"messages": [{"role": "assistant", "tool_calls": [{}]}]}`:            "tool_calls is not supported",
	`{` + hello + `, "tools": [{"type": "function"}]}`:                     "tools is not supported",
	`{` + hello + `, "response_format": {"type": "json_object"}}`:          "response_format is not supported",
}

func TestRefused(t *testing.T) {
	tok := testTokenizer(t)
	for body, want := range refused {
		_, err := planBody(tok, body, strings.Contains(body, "messages"))
		require.ErrorContains(t, err, want, body)
		require.Equal(t, 400, asAPIError(err).status, body)
	}
}

func TestEquivalentBodies(t *testing.T) {
	tok := testTokenizer(t)
	const messages = `"messages": [{"role": "system", "content": "a\nb"}, {"role": "assistant", "content": ""}]`
	want, err := planBody(tok, `{"seed": 1, `+messages+`}`, true)
	require.NoError(t, err)
	require.Equal(t, smallModel.Context, len(want[0].Prompt)+want[0].MaxTokens)
	for _, body := range []string{
		"\ufeff\r\n{\"seed\" : 1.0 ,\r\n" + messages + "}\r\n",
		`{"seed": 1, "model": null, "stop": null, "max_tokens": null, "tools": null, "something_new": null, ` + messages + `}`,
		`{"seed": 1, "n": 1, "stop": [], "top_k": -1, "presence_penalty": 0.0, "frequency_penalty": -0.0, "repetition_penalty": 1.0, "logit_bias": { },
			"logprobs": false, "tools": [], "tool_choice": "auto", "response_format": {"type": "text"}, "user": "u", ` + messages + `}`,
		`{"seed": 1, "messages": [{"role": "developer", "content": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]},
			{"role": "assistant", "content": null, "refusal": null, "tool_calls": [], "annotations": []}]}`,
	} {
		got, err := planBody(tok, body, true)
		require.NoError(t, err, body)
		require.Equal(t, want, got, body)
	}
}

func TestSeedIsRandomByDefault(t *testing.T) {
	choices, err := planBody(testTokenizer(t), `{"prompt": ["x", "x"]}`, false)
	require.NoError(t, err)
	require.NotEqual(t, choices[0].Seed, choices[1].Seed)
}

// FuzzRequest checks that a body is either the client's error or keeps what Request promises to the engine.
func FuzzRequest(f *testing.F) {
	tok := testTokenizer(f)
	for body := range refused {
		f.Add(body, strings.Contains(body, "messages"))
	}
	f.Add(`{"prompt": [[1, 2], "a"], "n": 2, "top_p": 0, "stop": "x", "stop_token_ids": [3], "stream_options": {"include_usage": true}}`, false)
	f.Add(`{"max_completion_tokens": 5, "top_k": 2, "messages": [{"role": "user", "content": [{"type": "text", "text": "a"}]}]}`, true)
	f.Fuzz(func(t *testing.T, body string, chat bool) {
		choices, err := planBody(tok, body, chat)
		if err != nil {
			require.Contains(t, []int{400, 404}, asAPIError(err).status)
			require.Less(t, len(err.Error()), 2000)
			return
		}
		require.True(t, len(choices) >= 1 && len(choices) <= maxChoices)
		for _, r := range choices {
			require.True(t, len(r.Prompt) >= 1 && r.MaxTokens >= 1 && len(r.Prompt)+r.MaxTokens <= smallModel.Context)
			require.True(t, r.Temperature >= 0 && r.Temperature <= 2 && r.TopP > 0 && r.TopP <= 1 && r.TopK >= 0)
			for _, id := range r.Prompt {
				require.True(t, id >= 0 && int(id) < smallModel.Vocab)
			}
		}
	})
}

func TestInvalidSequences(t *testing.T) {
	for in, want := range map[string]string{ // as Python's bytes.decode(errors="replace")
		"\xf0\x9f\x98a": "\ufffda", "\x80\x80": "\ufffd\ufffd", "\xed\xa0\x80": "\ufffd\ufffd\ufffd", "\xe8\xaa\xe8\xaa": "\ufffd\ufffd", "\ufffdé": "\ufffdé",
	} {
		got, _ := newTextDecoder(nil).add([]byte(in), true)
		require.Equal(t, want, got, "%q", in)
	}
}

// FuzzTextDecoder checks that the text does not depend on where tokens begin and end.
func FuzzTextDecoder(f *testing.F) {
	f.Add([]byte("aaab😀\xf0\x9fcaab"), "aab", uint8(0))
	f.Add([]byte("x語語y\xe8"), "語z", uint8(1))
	f.Fuzz(func(t *testing.T, data []byte, stop string, size uint8) {
		if stop == "" || !utf8.ValidString(stop) {
			return
		}
		whole, _ := newTextDecoder(nil).add(data, true)
		want, _, wantStopped := strings.Cut(whole, stop)
		d, got, stopped := newTextDecoder([]string{stop}), "", false
		for len(data) > 0 && !stopped {
			n := min(len(data), 1+int(size%8))
			var text string
			text, stopped = d.add(data[:n], n == len(data))
			require.True(t, utf8.ValidString(text))
			got, data = got+text, data[n:]
		}
		require.Equal(t, want, got)
		require.Equal(t, wantStopped, stopped)
	})
}
