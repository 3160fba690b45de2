package proxy

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/liveness"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/testing/long"
)

const eventStream = "text/event-stream"

// failOnce makes the first request to any of some engines fail.
func failOnce(engines []*server, fault http.HandlerFunc) {
	for _, e := range engines {
		e.fail(func(w http.ResponseWriter, r *http.Request) {
			for _, e := range engines {
				e.fail(nil)
			}
			fault(w, r)
		})
	}
}

func TestFailuresAreRetriedElsewhere(t *testing.T) {
	each(t, func(t *testing.T, protocol func(*Config), body string) {
		for _, fault := range []http.HandlerFunc{crash, answer(500, "text/plain", "oops"), answer(200, "text/html", "<html>"), answer(302, "", ""),
			answer(200, "application/json", "{}"),
			answer(200, eventStream, `data: {"error":{"code":500}}`+"\n\n")} {
			for i, leg := range []string{"prefill", "decode"} {
				t.Run(leg, func(t *testing.T) { // a rig runs its health checks until its test ends
					r := start(t, protocol, P, P, D, D)
					failOnce(r.engines[2*i:][:2], fault)
					r.served(r.post(body, requestIDHeader, "id"))
					used := r.get("/decisions/id").Get("attempts.#." + leg + ".instance").Array()
					require.Len(t, used, 2)
					require.NotEqual(t, used[0].Str, used[1].Str)
				})
			}
		}
	})
}

// The prefiller that holds the prefix computes it but cannot send it, which only the decoder reports.
func TestFailedTransferMovesToAnotherPrefiller(t *testing.T) {
	r := start(t, nil, P, P, D)
	r.served(r.post(document("a")))
	decoder := r.engines[2]
	broken, working := decoder.requests()[0].body.Get("kv_transfer_params.remote_bootstrap_addr").Str, decoder.engine
	decoder.fail(func(w http.ResponseWriter, request *http.Request) {
		if all := decoder.requests(); all[len(all)-1].body.Get("kv_transfer_params.remote_bootstrap_addr").Str != broken {
			working.ServeHTTP(w, request)
			return
		}
		r.until(func() bool { return !r.get("/instances").Get("#(queued>0)").Exists() })
		answer(500, "application/json", `{"error":"the transfer failed"}`)(w, request)
	})
	require.NotEqual(t, broken, r.served(r.post(document("a"))).Get("prefill.instance").Str)
}

// SGLang's prefiller waits for its decoder, so a decoder that hangs looks like a stalled prefiller.
func TestStalledPairMovesToAnotherDecoder(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	r := start(t, func(c *Config) { c.Protocol, c.StallTimeout = SGLang, shortStall }, P, D, D)
	r.engines[0].fail(hang)
	r.refused(r.post(whole, requestIDHeader, "id"), http.StatusGatewayTimeout, "instance_stalled")
	options := r.get("/decisions/id").Get("attempts.1.decode_options.#.instance").Array()
	require.Len(t, options, 1)
	require.NotEqual(t, r.get("/decisions/id").Get("attempts.0.decode.instance").Str, options[0].Str)
}

func TestEngineErrorsPassThrough(t *testing.T) {
	each(t, func(t *testing.T, protocol func(*Config), body string) {
		for status, attempts := range map[int]int{401: 1, 429: 1, 503: 3} {
			for leg := range 2 {
				t.Run(fmt.Sprint(status, "/", leg), func(t *testing.T) {
					r := start(t, protocol, P, D)
					r.engines[leg].fail(answer(status, "application/json", `{"error":"theirs"}`))
					a := r.post(body)
					require.Equal(t, []any{status, `{"error":"theirs"}`, "yes"}, []any{a.StatusCode, a.text, a.Header.Get("X-Engine")})
					require.Len(t, r.engines[leg].requests(), attempts)
				})
			}
		}
	})
}

func TestDisconnectCancelsBothLegs(t *testing.T) {
	r := start(t, func(c *Config) { c.Protocol = SGLang }, P, D)
	var running atomic.Int32
	for _, e := range r.engines {
		e.fail(func(w http.ResponseWriter, request *http.Request) {
			running.Add(1)
			hang(w, request)
			running.Add(-1)
		})
	}
	leave := r.background(streamed)
	r.until(func() bool { return running.Load() == 2 })
	leave()
	r.until(func() bool {
		return running.Load() == 0 && strings.Contains(r.get("/metrics").Raw, `requests_total{status="499"} 1`)
	})
}

// The decoder waits for blocks of an engine id that no longer exists. Only the health check can tell.
func TestRestartedPrefiller(t *testing.T) {
	r := start(t, nil, P, D)
	p := r.engines[0]
	r.served(r.post(document("a")))
	failOnce(r.engines[:1], func(w http.ResponseWriter, request *http.Request) {
		p.change(func() { p.engine.ID = "second" })
		answer(200, "application/json", `{"choices":[]}`)(w, request)
	})
	require.Zero(t, r.served(r.post(document("a"), requestIDHeader, "id")).Get("prefill.cached_tokens").Int(), "its cache is gone")
	prefills := p.requests()
	named := map[string]string{} // by request id, because the cancelled attempt may reach the decoder after the retry
	for _, s := range r.engines[1].requests() {
		named[s.header.Get(requestIDHeader)] = s.body.Get("kv_transfer_params.remote_engine_id").Str
	}
	require.Equal(t, "second_dp0", named[prefills[len(prefills)-1].header.Get(requestIDHeader)])
}

func TestDeadInstances(t *testing.T) {
	r := start(t, nil, P, P, D)
	r.engines[0].Close()
	for range 4 {
		r.served(r.post(streamed))
	}
	r.engines[1].Close()
	r.until(func() bool { return len(r.proxy.fleet.healthy()) == 1 })
	a := r.post(streamed)
	r.refused(a, http.StatusServiceUnavailable, "no_instance")
	require.Contains(t, a.text, "instance is down or drained")
	require.Equal(t, "1", a.Header.Get("Retry-After"))
}

func TestFailingInstanceIsAvoided(t *testing.T) {
	r := start(t, func(c *Config) { c.Policy.Routing = policy.RoundRobin }, policy.Plain, policy.Plain)
	r.engines[0].fail(crash)
	for len(r.engines[0].requests()) < liveness.MaxStrikes {
		r.served(r.post(whole))
	}
	require.Equal(t, r.engines[0].URL, r.get("/instances").Get("#(suspect==true).url").Str)
}

// The stall timeout also limits a request's wait for the health check that clears an instance for the next attempt.
func TestStalls(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	each(t, func(t *testing.T, protocol func(*Config), body string) {
		r := start(t, func(c *Config) { protocol(c); impatient(c) }, P, D)
		r.engines[0].fail(hang)
		r.refused(r.post(body), http.StatusGatewayTimeout, "instance_stalled")
	})
}

func TestRequestTimesOut(t *testing.T) {
	r := start(t, func(c *Config) { c.Timeout = 30 * time.Millisecond }, policy.Plain)
	r.engines[0].fail(hang)
	r.refused(r.post(whole), http.StatusGatewayTimeout, "timeout")
}

func TestBrokenStreamsEndWithAnError(t *testing.T) {
	long.Slow(t)
	const first = "data: {\"a\":1}\r\n\r\n"
	for rest, code := range map[string]string{
		"": "invalid_response", "data: {\"a\n\n": "invalid_response", "<html>\n": "invalid_response", "crash": "connection_failed",
		"hang": "instance_stalled", "data: " + strings.Repeat("x", 5000): "response_too_large",
	} {
		r := start(t, func(c *Config) {
			c.MaxBody = 4096
			if rest == "hang" {
				c.StallTimeout = 2 * time.Second
			}
		}, policy.Plain)
		received := make(chan struct{})
		r.engines[0].fail(func(w http.ResponseWriter, request *http.Request) {
			answer(200, eventStream, first)(w, request)
			_ = http.NewResponseController(w).Flush()
			select {
			case <-received:
			case <-request.Context().Done():
			}
			if fault := map[string]http.HandlerFunc{"crash": crash, "hang": hang}[rest]; fault != nil {
				fault(w, request)
			}
			_, _ = io.WriteString(w, rest)
		})
		response, err := r.open(t.Context(), "POST", "/v1/completions", streamed)
		require.NoError(t, err)
		close(received)
		text, err := io.ReadAll(response.Body)
		require.NoError(t, err)
		last, ok := strings.CutPrefix(string(text), first+"data: ")
		require.True(t, ok, string(text))
		require.Equal(t, code, gjson.Get(last, "error.code").Str)
		if rest == "crash" {
			require.Contains(t, gjson.Get(last, "error.message").Str, string(noPlugin))
		}
	}
}

// vLLM opens a chat with an event for the role even if the request has failed, and ends it with [DONE].
func TestErrorWithinAStream(t *testing.T) {
	const role, rest = `data: {"choices":[{"delta":{"role":"assistant"}}]}` + "\n\n", `data: {"error":{"code":500}}` + "\n\ndata: [DONE]\n\n"
	r, received := start(t, nil, policy.Plain), make(chan struct{})
	r.engines[0].fail(func(w http.ResponseWriter, request *http.Request) {
		answer(200, eventStream, role)(w, request)
		_ = http.NewResponseController(w).Flush()
		select {
		case <-received:
		case <-request.Context().Done():
		}
		_, _ = io.WriteString(w, rest)
	})
	response, err := r.open(t.Context(), "POST", "/v1/completions", streamed, requestIDHeader, "id")
	require.NoError(t, err)
	defer response.Body.Close()
	close(received)
	text, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	require.Equal(t, role+rest, string(text))
	require.EqualValues(t, 500, r.get("/decisions/id").Get("status").Int())
	require.Contains(t, r.get("/decisions/id").Get("error").Str, r.engines[0].URL)

	failOnce(r.engines, answer(200, eventStream, role+rest)) // at once, so the client has got nothing yet
	r.served(r.post(streamed))
}

func TestStreamIsWholeWhereverItIsCut(t *testing.T) {
	for _, text := range []string{"data: {}\n\ndata: [DONE]\n\n", "data: {}\r\n\r\ndata: [DONE]\r\n\r\n", "data: {}\n\ndata: [DONE]\n"} {
		for cut := range len(text) {
			body := io.MultiReader(strings.NewReader(text[:cut]), strings.NewReader(text[cut:]))
			events, passed := &eventReader{api: completionsAPI, from: &engine{}, body: body, memory: &allowance{pool: newPool(4096)}, limit: 4096}, ""
			for !events.done {
				chunk, failed := events.next()
				require.Nil(t, failed, "%q cut at %d", text, cut)
				passed += string(chunk)
			}
			require.Equal(t, plainLines(text), plainLines(passed), "cut at %d", cut)
		}
	}
}

func TestBadRequests(t *testing.T) {
	r := start(t, func(c *Config) { c.MaxBody = 100_000 }, P, D)
	for _, body := range []string{"", "{", "[]", `{"a":1}x`, strings.Repeat("[", 50_000), "{" + strings.Repeat(`"a":1,`, 2000) + `"a":1}`} {
		r.refused(r.post(body), http.StatusBadRequest, "invalid_json")
	}
	many := `{"prompt":[` + strings.Repeat(`"",`, maxBatch) + `""],"max_tokens":3}`
	pair, plain := start(t, func(c *Config) { c.Protocol = SGLang }, P, D), start(t, nil, policy.Plain)
	pair.refused(pair.post(many), http.StatusBadRequest, "too_many_prompts")
	plain.served(plain.post(many))
	r.refused(r.do("GET", chatPath, ""), http.StatusMethodNotAllowed, "method_not_allowed")
	r.refused(r.do("GET", "/v2", ""), http.StatusNotFound, "not_found")
	r.refused(r.read(r.raw("Content-Length: 100001\r\n\r\n")), http.StatusRequestEntityTooLarge, "request_too_large")
	r.refused(r.read(r.raw("Transfer-Encoding: chunked\r\n\r\n186a1\r\n"+strings.Repeat(" ", 100_001)+"\r\n0\r\n\r\n")), http.StatusRequestEntityTooLarge, "request_too_large")
	require.Empty(t, r.engines[0].requests())
	r.served(r.post(whole + strings.Repeat(" ", 100_000-len(whole))))
}

// raw begins a request on a connection of its own.
func (r *rig) raw(rest string) net.Conn {
	c, err := net.Dial("tcp", strings.TrimPrefix(r.plain, "http://"))
	require.NoError(r.t, err)
	r.t.Cleanup(func() { _ = c.Close() })
	require.NoError(r.t, c.SetDeadline(time.Now().Add(patience)))
	_, err = io.WriteString(c, "POST /v1/completions HTTP/1.1\r\nHost: x\r\n"+rest)
	require.NoError(r.t, err)
	return c
}

func (r *rig) read(c net.Conn) reply {
	response, err := http.ReadResponse(bufio.NewReader(c), nil)
	require.NoError(r.t, err)
	text, _ := io.ReadAll(response.Body)
	return reply{response, string(text)}
}

func TestSlowClients(t *testing.T) {
	r := start(t, func(c *Config) { c.ClientTimeout = time.Second }, policy.Plain)
	var sent atomic.Int64
	ended := make(chan struct{})
	r.engines[0].fail(func(w http.ResponseWriter, _ *http.Request) {
		defer close(ended)
		w.Header().Set("Content-Type", eventStream)
		for event := `data: {"a":"` + strings.Repeat("x", 60_000) + "\"}\n\n"; ; sent.Add(int64(len(event))) {
			if _, err := io.WriteString(w, event); err != nil {
				return
			}
		}
	})
	r.raw(fmt.Sprintf("Content-Length: %d\r\n\r\n%s", len(streamed), streamed)) // and reads nothing
	r.refused(r.read(r.raw("Content-Length: 100\r\n\r\n{")), http.StatusRequestTimeout, "request_timeout")
	select {
	case <-ended:
	case <-time.After(patience):
		t.Fatal("the engine's request was not cancelled")
	}
	require.Less(t, sent.Load(), int64(100<<20), "only the sockets have buffered the stream")
}

func TestLimits(t *testing.T) {
	for _, limit := range []func(*Config){func(c *Config) { c.MaxRequests = 1 }, func(c *Config) { c.MaxBuffered = 2 * int64(len(whole)) }} {
		r := start(t, limit, policy.Plain)
		r.engines[0].fail(hang)
		leave := r.background(whole)
		r.until(func() bool { return len(r.engines[0].requests()) == 1 })
		r.refused(r.post(whole), http.StatusServiceUnavailable, "overloaded")
		leave()
	}
}

func FuzzRequest(f *testing.F) {
	f.Add(streamed)
	f.Add(`{"prompt":[[1],[2]],"kv_transfer_params":{},"vllm_xargs":{"bootstrap_host":1,"a":2}}`)
	f.Fuzz(func(t *testing.T, text string) {
		r, failed := parseRequest([]byte(text), completionsAPI)
		if failed != nil {
			return
		}
		var fields map[string]json.RawMessage
		require.NoError(t, json.Unmarshal(r.encode(nil, ""), &fields))
		for name := range fields {
			require.False(t, internalField(name), name)
		}
		for _, p := range Protocols {
			prefill, _ := p.bodies(r, &rank{engine: &engine{}, remote: `"a":1`})
			require.True(t, json.Valid(prefill), string(prefill))
		}
	})
}

func FuzzEvents(f *testing.F) {
	f.Add(": hi\n\ndata: {}\r\n\r\ndata: [DONE]\n\n", uint8(3))
	f.Add("data: {}\n\ndata: [DO", uint8(0))
	f.Add(unusualStream, uint8(1))
	f.Fuzz(func(t *testing.T, text string, step uint8) {
		var parts []io.Reader
		for rest := text; rest != ""; rest = rest[min(len(rest), int(step)+1):] {
			parts = append(parts, strings.NewReader(rest[:min(len(rest), int(step)+1)]))
		}
		p := New(Defaults())
		defer p.Close()
		from := &engine{live: liveness.New(liveness.Limits{})}
		events, passed := &eventReader{api: completionsAPI, from: from, body: io.MultiReader(parts...), memory: &allowance{pool: p.buffered}, limit: 4096}, ""
		for failed := (*failure)(nil); failed == nil && !events.done; {
			var chunk []byte
			chunk, failed = events.next()
			passed += string(chunk)
		}
		got := standardData(passed)
		want := standardData(text + "\n\n") // the last event may lack its empty line
		require.Equal(t, want[:min(len(got), len(want))], got)
	})
}

func TestKeepAliveBeforeTheFirstToken(t *testing.T) {
	const comment = ": keep-alive\n\n"
	for _, next := range []http.HandlerFunc{nil, answer(400, "application/json", "{\n\"error\":1}")} {
		r, received := start(t, nil, policy.Plain), make(chan struct{})
		r.engines[0].fail(func(w http.ResponseWriter, request *http.Request) {
			r.engines[0].fail(next)
			answer(200, eventStream, comment)(w, request)
			_ = http.NewResponseController(w).Flush()
			select {
			case <-received:
			case <-request.Context().Done():
			}
			crash(w, request)
		})
		response, err := r.open(t.Context(), "POST", "/v1/completions", streamed)
		require.NoError(t, err)
		close(received)
		text, err := io.ReadAll(response.Body)
		require.NoError(t, err)
		require.True(t, strings.HasPrefix(string(text), comment), string(text))
		if next == nil {
			r.served(reply{response, string(text)})
		} else {
			require.Equal(t, comment+"data: {\"error\":1}\n\ndata: [DONE]\n\n", string(text))
		}
	}
}

func TestEnginesAnswerPreflights(t *testing.T) {
	r := start(t, nil, policy.Plain)
	r.engines[0].fail(func(w http.ResponseWriter, request *http.Request) {
		if request.Method != "OPTIONS" || request.Header.Get("Origin") != "http://127.0.0.1" {
			w.WriteHeader(http.StatusBadRequest)
			return
		}
		w.Header().Set("Access-Control-Allow-Origin", "http://127.0.0.1")
	})
	a := r.do("OPTIONS", chatPath, "", "Origin", "http://127.0.0.1")
	require.Equal(t, []any{200, "http://127.0.0.1"}, []any{a.StatusCode, a.Header.Get("Access-Control-Allow-Origin")})
	require.Equal(t, http.StatusBadRequest, r.do("OPTIONS", chatPath, "", "Origin", "http://127.0.0.2").StatusCode)
	r.refused(r.do("OPTIONS", "/instances/drain", ""), http.StatusMethodNotAllowed, "method_not_allowed")
}
