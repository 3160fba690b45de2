package proxy

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/testing/long"
)

// later sends a request in the background. The result waits for its status.
func (r *rig) later(body string) (status func() int) {
	result := make(chan int, 1)
	go func() {
		defer close(result)
		if response, err := r.open(r.t.Context(), "POST", "/v1/completions", body); err == nil {
			_, _ = io.Copy(io.Discard, response.Body)
			_ = response.Body.Close()
			result <- response.StatusCode
		}
	}()
	return func() int { return <-result }
}

func (r *rig) instance(e *server) gjson.Result {
	return r.get("/instances").Get(`#(url=="` + e.URL + `")`)
}

// leaving is background without the network, so the proxy knows at once that the client has left.
func (r *rig) leaving(body string) (leave func()) {
	ctx, cancel := context.WithCancel(r.t.Context())
	request := httptest.NewRequestWithContext(ctx, "POST", "/v1/completions", strings.NewReader(body))
	request.Header.Set(requestIDHeader, "id")
	go r.proxy.ServeHTTP(httptest.NewRecorder(), request)
	return cancel
}

func TestMooncakePrefillOutlivesItsClient(t *testing.T) {
	r, busy := start(t, func(c *Config) { c.MaxRequests = 1 }, P, D), make(chan struct{})
	p, d, fabric := r.engines[0], r.engines[1], r.engines[0].engine.Fabric
	p.change(func() { p.engine.Busy = busy })
	leave := r.leaving(streamed)
	r.until(func() bool { return len(p.requests()) == 1 })
	leave()
	require.EqualValues(t, 1, r.instance(p).Get("queued").Int(), "it still loads the prefiller")
	r.refused(r.post(whole), http.StatusServiceUnavailable, "overloaded")
	close(busy)
	require.NoError(t, r.proxy.Wait(t.Context()))
	require.EqualValues(t, 1, d.requests()[0].body.Get("max_tokens").Int())
	require.Zero(t, fabric.Unmatched(), "the decoder has pulled the blocks")
	r.served(r.post(whole))
}

// The decoder would pull blocks that never come, even if it refused the request too.
func TestNoDecoderIsAskedAfterAFailedPrefill(t *testing.T) {
	r := start(t, nil, P, D)
	r.engines[0].fail(answer(http.StatusBadRequest, jsonType, `{"error":{"message":"too long","code":"long"}}`))
	r.refused(r.post(whole), http.StatusBadRequest, "long")
	require.Empty(t, r.engines[1].requests())
}

// The decoder would pull a second time if its connection were closed.
func TestMooncakeDecodeIsAbortedByItsID(t *testing.T) {
	t.Run("without the plugin", func(t *testing.T) {
		checkAbortByID(t, http.StatusOK, `{"choices":[{"finish_reason":"abort"}]}`)
	})
	t.Run("with the plugin", func(t *testing.T) {
		checkAbortByID(t, http.StatusServiceUnavailable, `{"error":{"code":"request_aborted"}}`)
	})
}

func checkAbortByID(t *testing.T, status int, body string) {
	r, aborted, closed := start(t, nil, P, D), make(chan struct{}), make(chan error, 1)
	d, abort := r.engines[1], sync.OnceFunc(func() { close(aborted) })
	d.fail(func(w http.ResponseWriter, request *http.Request) {
		if request.URL.Path == "/inference/v1/abort_requests" {
			abort()
			return
		}
		select {
		case <-aborted:
		case <-request.Context().Done():
		}
		closed <- request.Context().Err()
		answer(status, jsonType, body)(w, request)
	})
	leave := r.leaving(whole)
	r.until(func() bool { return len(d.requests()) == 1 })
	leave()
	require.NoError(t, <-closed)
	require.Equal(t, "cmpl-"+d.requests()[0].header.Get(requestIDHeader)+"-0", d.requests()[1].body.Get("request_ids.0").Str)
	require.NoError(t, r.proxy.Wait(t.Context()))
	r.until(func() bool { return r.get("/decisions/id").Get("status").Int() != 0 })
	decision := r.get("/decisions/id")
	require.NotContains(t, decision.Raw, "the decode instance", "it is blamed for the proxy's own abort")
	require.EqualValues(t, statusClientGone, decision.Get("status").Int())
}

// hangingUp is a client that disconnects as soon as it has its answer, before the proxy has finished the request.
type hangingUp struct {
	*httptest.ResponseRecorder
	leave func()
}

func (w hangingUp) Flush() {
	w.leave()
	time.Sleep(100 * time.Millisecond)
}

func TestAnsweredDecodeIsNotAborted(t *testing.T) {
	r := start(t, nil, P, D)
	ctx, leave := context.WithCancel(t.Context())
	w := hangingUp{httptest.NewRecorder(), leave}
	r.proxy.ServeHTTP(w, httptest.NewRequestWithContext(ctx, "POST", r.url+"/v1/completions", strings.NewReader(whole)))
	require.Equal(t, http.StatusOK, w.Code, w.Body)
	require.Len(t, r.engines[1].requests(), 1)
}

func TestDecodeOutlivesItsPrefiller(t *testing.T) {
	for _, protocol := range Protocols {
		r, generate := start(t, func(c *Config) { c.Protocol = protocol }, P, D), make(chan struct{})
		p, d := r.engines[0], r.engines[1]
		d.change(func() { d.engine.Generate = generate })
		status := r.later(whole)
		r.until(func() bool { return r.instance(d).Get("decoding").Int() == 1 })
		p.Close()
		r.until(func() bool { return !r.proxy.fleet.ready() })
		close(generate)
		require.Equal(t, http.StatusOK, status(), protocol)
		require.Len(t, d.requests(), 1)
	}
}

func TestCachedTokensAreThePrefillers(t *testing.T) {
	for _, c := range []struct {
		protocol Protocol
		reused   int // 0 if the prefiller does not say
	}{{Mooncake, 48}, {NIXL, 48}, {Mooncake, 0}} {
		r := start(t, func(cfg *Config) { cfg.Protocol = c.protocol }, P, D)
		for i, e := range r.engines {
			e.change(func() { e.engine.Reused = []int{c.reused, 1}[i] })
		}
		a, b := r.post(whole), r.post(`{"stream_options":{"include_usage":true},`+streamed[1:])
		r.served(a)
		r.served(b)
		events := strings.Split(b.text, "data: ")
		for _, text := range []string{a.text, events[len(events)-2]} {
			require.True(t, gjson.Valid(text), text)
			require.Equal(t, float64(c.reused), gjson.Get(text, "usage.prompt_tokens_details.cached_tokens").Value(), text)
		}
	}
}

func TestBusyEngineKeepsItsRequestsAndIndex(t *testing.T) {
	r, busy := start(t, func(c *Config) { c.Protocol, c.ProbeTimeout = SGLang, 50*time.Millisecond }, P, D), make(chan struct{})
	p, working := r.engines[0], r.engines[0].engine
	admitted := func(body string) (a reply) { // a slow host makes checks late too
		for a = r.post(body); a.StatusCode == http.StatusServiceUnavailable; a = r.post(body) {
			r.until(r.proxy.fleet.ready)
		}
		return a
	}
	r.served(admitted(document("a")))
	r.until(func() bool { return r.instance(p).Get("cached_tokens").Int() > 0 })
	p.fail(func(w http.ResponseWriter, request *http.Request) {
		p.change(func() { p.engine.SGLang, p.engine.Busy = true, busy })
		r.until(func() bool { return strings.Contains(r.instance(p).Get("problem").Str, errLate.Error()) })
		close(busy)
		working.ServeHTTP(w, request)
	})
	require.Positive(t, r.served(admitted(document("a"))).Get("prefill.cached_tokens").Int())
	require.Len(t, p.requests(), 2)
	r.until(r.proxy.fleet.ready)
	require.Positive(t, r.instance(p).Get("cached_tokens").Int())
}

// A decoder that does not stream has no stall timeout of its own.
func TestEngineThatStaysSilentIsDead(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	r := start(t, func(c *Config) { c.ProbeTimeout, c.StallTimeout = 50*time.Millisecond, 2*time.Second }, policy.Plain)
	e := r.engines[0]
	e.fail(func(w http.ResponseWriter, request *http.Request) {
		e.change(func() { e.engine.SGLang, e.engine.Busy = true, make(chan struct{}) })
		hang(w, request)
	})
	a := r.post(whole)
	for len(e.requests()) == 0 { // a slow host makes checks late too
		r.until(r.proxy.fleet.ready)
		a = r.post(whole)
	}
	r.refused(a, http.StatusBadGateway, "instance_lost")
	require.Equal(t, "dead", r.instance(e).Get("state").Str)
}

func TestSGLangRefusesSeveralChoices(t *testing.T) {
	const body = `{"prompt":"a","n":2,"max_tokens":3}`
	sglang := func(c *Config) { c.Protocol = SGLang }
	r := start(t, sglang, P, D)
	r.refused(r.post(body), http.StatusBadRequest, "unsupported_n")
	require.Empty(t, r.engines[0].requests())
	r = start(t, sglang, policy.Plain)
	r.served(r.post(body))
}

func TestAdaptersGoToInstancesThatListThem(t *testing.T) {
	r := start(t, func(c *Config) { c.Tokenize, c.Policy.Routing = Engine, policy.RoundRobin }, P, P, D, D)
	for _, e := range r.engines[1:3] {
		e.change(func() { e.engine.Adapters = []string{"sql"} })
	}
	r.until(func() bool {
		r.proxy.fleet.mu.Lock()
		defer r.proxy.fleet.mu.Unlock()
		return len(r.proxy.fleet.unfit("sql")) == 2
	})
	body := strings.Replace(whole, "mock", "sql", 1)
	for range 4 {
		r.served(r.post(body))
	}
	require.Contains(t, r.get("/metrics").Raw, `tokenized_total{method="engine"} 4`)
	require.Equal(t, http.StatusNotFound, r.post(strings.Replace(whole, "mock", "unknown", 1)).StatusCode)
	r.engines[2].Close()
	r.until(func() bool { return len(r.proxy.fleet.healthy()) == 3 })
	r.refused(r.post(body), http.StatusServiceUnavailable, "no_instance")
	r.served(r.post(whole))
}

func TestMediaCountAsFixedTokens(t *testing.T) {
	tokens := func(part string) []int32 {
		r, f := parseRequest([]byte(`{"messages": [{"content":"Hi"}, {"content": [{"type":"text","text":"What?"}, `+part+`]}]}`), chatAPI)
		require.Nil(t, f)
		return textTokens(r, mediaParts(r.prompt))
	}
	data := strings.Repeat("QUJD", 10_000)
	for _, part := range []string{`{"type":"image_url","image_url":{"url":"%"}}`, `{"input_audio":{"data":"%"}}`, `{"video_url":"%"}`} {
		a, b := tokens(strings.Replace(part, "%", data+"a", 1)), tokens(strings.Replace(part, "%", data+"b", 1))
		require.Len(t, a, mediaTokens+len(`[{"content":"Hi"}, {"content": [{"type":"text","text":"What?"}, `)/bytesPerToken)
		require.Equal(t, a[:16], b[:16])
		require.NotEqual(t, a[16], b[16])
	}
	require.Greater(t, len(tokens(`{"type":"text","text":"`+data+`"}`)), 10_000)
}
