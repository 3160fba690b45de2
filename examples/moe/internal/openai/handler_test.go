package openai

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/model/tokenizer/tokenizertest"
)

const (
	chatPath = "/v1/chat/completions"
	textPath = "/v1/completions"
	hello    = `"messages": [{"role": "user", "content": "hello"}]`
)

func TestChat(t *testing.T) {
	e := &scriptedEngine{script: byteTokens("Hi 語")}
	c := serve(t, e).complete(chatPath, `{"model": "org/tiny", "temperature": 0.5, "top_p": 0.9, "top_k": 7, "seed": -1, `+hello+`}`)
	req := (<-e.submitted).req
	require.Equal(t, []int32{tokenizertest.StartOfRole, 265, tokenizertest.EndOfRole, 262, tokenizertest.EOS}, req.Prompt[:5])
	require.Equal(t, Request{Prompt: req.Prompt, MaxTokens: 100, Temperature: 0.5, TopP: 0.9, TopK: 7, Seed: 1<<64 - 1,
		StopTokens: []int32{tokenizertest.EOS}}, req)
	require.Equal(t, "chat.completion", c.Object)
	require.Equal(t, "org/tiny", c.Model)
	require.Equal(t, []choice{{Message: &message{"assistant", "Hi 語"}, Finish: new(FinishStop)}}, c.Choices)
	require.Equal(t, &usage{len(req.Prompt), 7, len(req.Prompt) + 7}, c.Usage)
}

func TestChatStream(t *testing.T) {
	s := serve(t, &scriptedEngine{script: byteTokens("a😀\u0085")})
	body := `{"stream": true, "stream_options": {"include_usage": true}, ` + hello + `}`
	chunks := s.chunks(chatPath, body)
	var got []choice
	for _, c := range chunks {
		require.Equal(t, chunks[0].ID, c.ID)
		require.Equal(t, "chat.completion.chunk", c.Object)
		got = append(got, c.Choices...)
	}
	require.Equal(t, []choice{{Delta: &message{Role: "assistant"}}, {Delta: &message{Content: "a"}}, {Delta: &message{Content: "😀"}},
		{Delta: &message{Content: "\u0085"}}, {Delta: &message{}, Finish: new(FinishStop)}}, got)
	last := chunks[len(chunks)-1]
	require.Equal(t, []choice{}, last.Choices)
	require.Equal(t, 8, last.Usage.CompletionTokens)
	require.NotContains(t, strings.Join(s.events(chatPath, body), ""), "\u0085")
}

// Each case must give the same text with and without streaming.
func TestFinish(t *testing.T) {
	s := serve(t, &scriptedEngine{script: byteTokens("one é two"), repeat: true})
	for _, c := range []struct {
		params, text string
		finish       FinishReason
		tokens       int
	}{
		{`"stop": null`, "one é two", FinishStop, 11},
		{`"max_tokens": 3`, "one", FinishLength, 3},
		{`"max_tokens": 3, "max_completion_tokens": 2.0`, "on", FinishLength, 2},
		{`"max_tokens": 5`, "one \ufffd", FinishLength, 5},
		{`"stop": "é t"`, "one ", FinishStop, 8},
		{`"stop": ["", "two!", "w"]`, "one é t", FinishStop, 9},
		{`"stop": "two!"`, "one é two", FinishStop, 11},
		{`"stop": "one", "max_tokens": 3`, "", FinishStop, 3},
		{`"stop": "one", "max_tokens": 2`, "on", FinishLength, 2},
		{`"stop_token_ids": [32]`, "one", FinishStop, 4},
		{`"ignore_eos": true`, "one é twoone \ufffd", FinishLength, 16},
	} {
		whole := s.complete(textPath, `{"prompt": "x", `+c.params+`}`)
		require.Equal(t, []choice{{Text: &c.text, Finish: &c.finish}}, whole.Choices, c.params)
		require.Equal(t, c.tokens, whole.Usage.CompletionTokens, c.params)

		text := ""
		chunks := s.chunks(textPath, `{"prompt": "x", "stream": true, `+c.params+`}`)
		for i, chunk := range chunks {
			text += *chunk.Choices[0].Text
			require.Equal(t, i == len(chunks)-1, chunk.Choices[0].Finish != nil, c.params)
			require.Nil(t, chunk.Usage)
		}
		require.Equal(t, c.text, text, c.params)
		require.Equal(t, c.finish, *chunks[len(chunks)-1].Choices[0].Finish, c.params)
	}
}

func TestSeveralChoices(t *testing.T) {
	e := &scriptedEngine{script: byteTokens("ab")}
	c := serve(t, e).complete(textPath, `{"prompt": ["hello", [1, 2]], "n": 2, "seed": 5}`)
	require.Equal(t, &usage{3, 12, 15}, c.Usage)
	for i, prompt := range [][]int32{{262}, {262}, {1, 2}, {1, 2}} {
		req := (<-e.submitted).req
		require.Equal(t, prompt, req.Prompt)
		require.EqualValues(t, 5+i%2, req.Seed)
		require.Equal(t, choice{Index: i, Text: new("ab"), Finish: new(FinishStop)}, c.Choices[i])
	}
}

func TestTrace(t *testing.T) {
	chunks := serve(t, &scriptedEngine{script: byteTokens("é")}).chunks(textPath, `{"prompt": [1], "stream": true, "trace": true}`)
	require.Len(t, chunks, 3)
	require.Equal(t, []tracedToken{{0xa9, 2, "0000000000000001"}}, chunks[1].Choices[0].Trace)
}

func TestHTTPErrors(t *testing.T) {
	s := serve(t, &scriptedEngine{script: byteTokens("ok")})
	for _, c := range []struct {
		method, path, body string
		status             int
		code               string
	}{
		{"POST", chatPath, `{"messages": [`, 400, "invalid_json"},
		{"POST", chatPath, `{"model": "gpt", ` + hello + `}`, 404, "model_not_found"},
		{"POST", textPath, `{"prompt": "x", "max_tokens": 1048576}`, 400, "context_length_exceeded"},
		{"POST", textPath, strings.Repeat(" ", 3*MaxBodyBytes), 413, "request_too_large"},
		{"POST", "/v1/embeddings", "{}", 404, "unknown_url"},
		{"GET", chatPath, "", 405, "method_not_allowed"},
		{"GET", "/v1/models/gpt", "", 404, "model_not_found"},
	} {
		status, body := s.do(c.method, c.path, c.body)
		require.Equal(t, c.status, status, body)
		require.Equal(t, c.code, *parseError(t, body).Code)
		require.Equal(t, "ok", *s.complete(textPath, `{"prompt": "x"}`).Choices[0].Text)
	}
}

func TestFullQueueCancelsAllChoices(t *testing.T) {
	e := &scriptedEngine{capacity: 1}
	status, body := serve(t, e).do("POST", textPath, `{"prompt": "x", "n": 2, "stream": true}`)
	require.Equal(t, 429, status)
	require.Equal(t, "queue_full", *parseError(t, body).Code)
	(<-e.submitted).requireCancelled(t)
}

func TestEngineFailure(t *testing.T) {
	s := serve(t, &scriptedEngine{script: []int32{'a'}, failure: fmt.Errorf("%w: expert 3 has no replica", ErrUnavailable)})
	status, body := s.do("POST", textPath, `{"prompt": "x"}`)
	require.Equal(t, 503, status)
	require.Contains(t, parseError(t, body).Message, "expert 3")
	events := s.events(textPath, `{"prompt": "x", "stream": true}`)
	require.Len(t, events, 2)
	require.Contains(t, parseError(t, events[1]).Message, "expert 3")
}

// dial sends the start of a request whose body has the given length.
func (s testServer) dial(length int, body string) net.Conn {
	conn, err := net.Dial("tcp", s.Listener.Addr().String())
	require.NoError(s.t, err)
	s.t.Cleanup(func() { conn.Close() })
	require.NoError(s.t, conn.SetDeadline(time.Now().Add(time.Minute)))
	_, err = fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: test\r\nContent-Length: %d\r\n\r\n%s", textPath, length, body)
	require.NoError(s.t, err)
	return conn
}

func TestDisconnectCancels(t *testing.T) {
	e := new(scriptedEngine)
	s := serve(t, e)
	for _, body := range []string{`{"prompt": "x"}`, `{"prompt": "x", "stream": true}`} {
		conn := s.dial(len(body), body)
		stream := <-e.submitted
		require.NoError(t, stream.ctx.Err())
		conn.Close()
		stream.requireCancelled(t)
	}
}

func shortTimeout(h *handler) { h.timeout = 300 * time.Millisecond }

func TestClientThatStopsReadingIsCancelled(t *testing.T) {
	e := &scriptedEngine{script: []int32{'a'}, repeat: true}
	s := serve(t, e, shortTimeout)
	body := `{"prompt": "x", "stream": true, "max_tokens": 1000000}`
	s.dial(len(body), body)
	stream := <-e.submitted
	stream.requireCancelled(t)
	s.Close() // waits for the handler
	require.Less(t, stream.count, 1000000)
}

func TestBodyThatNeverArrives(t *testing.T) {
	s := serve(t, new(scriptedEngine), shortTimeout)
	for length, status := range map[int]int{100: 408, 1 << 40: 413} {
		resp, err := http.ReadResponse(bufio.NewReader(s.dial(length, "{")), nil)
		require.NoError(t, err)
		body, err := io.ReadAll(resp.Body)
		require.NoError(t, err)
		require.Equal(t, status, resp.StatusCode)
		require.Contains(t, parseError(t, string(body)).Message, "request body")
	}
}

func TestModelsHealthAndMetrics(t *testing.T) {
	s := serve(t, &scriptedEngine{script: byteTokens("ok")})
	s.complete(textPath, `{"prompt": [1, 2]}`)
	for path, wanted := range map[string][]string{
		"/v1/models":          {`"object":"list"`, `"id":"org/tiny"`},
		"/v1/models/org/tiny": {`"object":"model"`},
		"/health":             {`"status":"ok"`, `{"rank":0,"pid":10,"ready":true,"requests":3}`},
		"/metrics": {`serry_serve_http_requests_total{code="200",route="/v1/completions"} 1`, "serry_serve_prompt_tokens_total 2",
			"serry_serve_generation_tokens_total 3", "serry_serve_time_to_first_token_seconds_count 1", "serry_serve_requests_waiting 2",
			`serry_serve_completions_total{finish_reason="stop"} 1`, `serry_serve_worker_ready{rank="1"} 0`},
	} {
		status, body := s.do("GET", path, "")
		require.Equal(t, 200, status)
		for _, want := range wanted {
			require.Contains(t, body, want)
		}
	}
	status, body := serve(t, &scriptedEngine{unhealthy: errors.New("loading")}).do("GET", "/health", "")
	require.Equal(t, 503, status)
	require.Equal(t, "loading", parseError(t, body).Message)
}
