package openai

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/serry-project/serry/internal/model/tokenizer"
	"github.com/serry-project/serry/internal/model/tokenizer/tokenizertest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

var testModel = Model{Name: "org/tiny", Context: 1 << 20, Vocab: tokenizertest.Vocab, DefaultMaxTokens: 100}

// scriptedEngine answers each request with the same tokens.
type scriptedEngine struct {
	script    []int32
	repeat    bool  // start again at the end of the script; otherwise fail with failure, or wait to be cancelled
	failure   error // of Next
	capacity  int   // submissions that may wait in submitted before the queue is full; 0 is 100
	unhealthy error
	submitted chan *scriptedStream
}

type scriptedStream struct {
	engine *scriptedEngine
	ctx    context.Context
	req    Request
	count  int
}

func (e *scriptedEngine) Submit(ctx context.Context, req Request) (Stream, error) {
	s := &scriptedStream{engine: e, ctx: ctx, req: req}
	select {
	case e.submitted <- s:
		return s, nil
	default:
		return nil, ErrQueueFull
	}
}

func (e *scriptedEngine) Health() error { return e.unhealthy }

func (e *scriptedEngine) Stats() Stats {
	return Stats{Running: 3, Waiting: 2, Failures: 1, Workers: []Worker{{Rank: 0, PID: 10, Ready: true, Requests: 3}, {Rank: 1}}}
}

func (s *scriptedStream) Next() (Token, error) {
	e := s.engine
	if s.count == len(e.script) && !e.repeat {
		if e.failure != nil {
			return Token{}, e.failure
		}
		<-s.ctx.Done()
	}
	if err := s.ctx.Err(); err != nil {
		return Token{}, err
	}
	t := Token{ID: e.script[s.count%len(e.script)], Rank: 2, LogitsHash: uint64(s.count)}
	s.count++
	if slices.Contains(s.req.StopTokens, t.ID) {
		t.Finish = FinishStop
	} else if s.count == s.req.MaxTokens {
		t.Finish = FinishLength
	}
	return t, nil
}

func (s *scriptedStream) requireCancelled(t *testing.T) {
	t.Helper()
	select {
	case <-s.ctx.Done():
	case <-time.After(time.Minute):
		t.Fatal("the request was not cancelled")
	}
}

// byteTokens returns one token for each byte of text, and then the end of the text.
func byteTokens(text string) (ids []int32) {
	for i := range len(text) {
		ids = append(ids, int32(text[i]))
	}
	return append(ids, tokenizertest.EOS)
}

func testTokenizer(t testing.TB) *tokenizer.Tokenizer {
	dir := t.TempDir()
	tokenizertest.Write(t, dir)
	tok, err := tokenizer.Load(dir)
	require.NoError(t, err)
	return tok
}

type testServer struct {
	*httptest.Server
	t *testing.T
}

func serve(t *testing.T, e *scriptedEngine, options ...func(*handler)) testServer {
	if e.capacity == 0 {
		e.capacity = 100
	}
	e.submitted = make(chan *scriptedStream, e.capacity)
	h := NewHandler(e, testTokenizer(t), testModel)
	for _, option := range options {
		option(h.(*handler))
	}
	s := httptest.NewUnstartedServer(nil)
	s.Config = NewServer(h)
	s.Start()
	t.Cleanup(s.Close)
	return testServer{s, t}
}

func (s testServer) send(method, path, body string) *http.Response {
	req, err := http.NewRequestWithContext(s.t.Context(), method, s.URL+path, strings.NewReader(body))
	require.NoError(s.t, err)
	resp, err := s.Client().Do(req)
	require.NoError(s.t, err)
	return resp
}

func (s testServer) do(method, path, body string) (int, string) {
	resp := s.send(method, path, body)
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	require.NoError(s.t, err)
	return resp.StatusCode, string(text)
}

func (s testServer) complete(path, body string) (c completion) {
	status, text := s.do("POST", path, body)
	require.Equal(s.t, 200, status, text)
	require.NoError(s.t, json.Unmarshal([]byte(text), &c))
	return c
}

// events returns the data of the events of a stream, which must end with [DONE].
func (s testServer) events(path, body string) (data []string) {
	status, text := s.do("POST", path, body)
	require.Equal(s.t, 200, status, text)
	text, done := strings.CutSuffix(text, "\n\ndata: [DONE]\n\n")
	require.True(s.t, done, text)
	for event := range strings.SplitSeq(text, "\n\n") {
		payload, ok := strings.CutPrefix(event, "data: ")
		require.True(s.t, ok, event)
		data = append(data, payload)
	}
	return data
}

func (s testServer) chunks(path, body string) (chunks []completion) {
	for _, data := range s.events(path, body) {
		var c completion
		require.NoError(s.t, json.Unmarshal([]byte(data), &c))
		chunks = append(chunks, c)
	}
	return chunks
}

func parseError(t *testing.T, body string) *apiError {
	var e errorBody
	require.NoError(t, json.Unmarshal([]byte(body), &e), body)
	require.NotNil(t, e.Error, body)
	require.NotEmpty(t, e.Error.Type, body)
	return e.Error
}
