package proxy

import (
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/cmd/serry/internal/conductor/policy"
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

func TestMooncakePrefillOutlivesItsClient(t *testing.T) {
	r, busy := start(t, func(c *Config) { c.MaxRequests = 1 }, P, D), make(chan struct{})
	p, fabric := r.engines[0], r.engines[0].engine.Fabric
	p.change(func() { p.engine.Busy = busy })
	leave := r.background(streamed)
	r.until(func() bool { return len(p.requests()) == 1 && fabric.Unmatched() == 1 })
	leave()
	r.until(func() bool { return strings.Contains(r.get("/metrics").Raw, `requests_total{status="499"} 1`) })
	require.EqualValues(t, 1, r.instance(p).Get("queued").Int(), "it still loads the prefiller")
	r.refused(r.post(whole), http.StatusServiceUnavailable, "overloaded")
	close(busy)
	require.NoError(t, r.proxy.Wait(t.Context()))
	require.Zero(t, fabric.Unmatched(), "the decoder's pull has been served")
	r.served(r.post(whole))
}

func TestRetryDoesNotWaitForTheEarlierPrefill(t *testing.T) {
	r, busy := start(t, nil, P, D), make(chan struct{})
	p := r.engines[0]
	p.change(func() { p.engine.Busy = busy })
	failOnce(r.engines[1:], crash)
	status := r.later(whole)
	r.until(func() bool { return len(p.requests()) == 2 })
	require.EqualValues(t, 2, r.instance(p).Get("queued").Int())
	close(busy)
	require.Equal(t, http.StatusOK, status())
}

// Nobody would pull the blocks, so the prefiller would keep them.
func TestPrefillIsCancelledIfNoDecoderWasReached(t *testing.T) {
	r := start(t, func(c *Config) { c.ProbeInterval, c.Retries = time.Hour, 0 }, P, D)
	r.engines[0].fail(hang)
	r.engines[1].Close()
	r.proxy.transport.CloseIdleConnections()
	r.refused(r.post(whole), http.StatusBadGateway, "connection_failed")
	require.Zero(t, r.instance(r.engines[0]).Get("requests").Int())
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
	r := start(t, func(c *Config) { c.ProbeTimeout = 50 * time.Millisecond }, policy.Plain)
	f := r.proxy.fleet
	f.mu.Lock()
	e, life := f.engines[0], f.engines[0].ranks[0].life
	f.mu.Unlock()
	r.engines[0].change(func() { r.engines[0].engine.SGLang, r.engines[0].engine.Busy = true, make(chan struct{}) })
	r.until(func() bool { return !f.ready() })
	require.NoError(t, life.Err())
	r.until(func() bool {
		f.mu.Lock()
		defer f.mu.Unlock()
		e.passed = time.Now().Add(-2 * f.cfg.StallTimeout)
		return life.Err() != nil
	})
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
