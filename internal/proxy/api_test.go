package proxy

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/policy"
)

const jsonType, streamType = "application/json", "text/event-stream"

// named returns events as the Responses and Messages APIs send them. Each is a type, optionally followed by a space and members.
func named(events ...string) (stream string) {
	for _, event := range events {
		kind, more, _ := strings.Cut(event, " ")
		stream += fmt.Sprintf("event: %s\ndata: {\"type\":%q%s}\n\n", kind, kind, either(more == "", "", ","+more))
	}
	return stream
}

func TestOtherAPIsHaveThePrefillersCachedTokens(t *testing.T) {
	for _, c := range []struct {
		path, limit, request string
		usage                func(cached int) string
		stream               func(usage string) string
	}{
		{"/v1/responses", "max_output_tokens", `"input":"Hi","store":true`,
			func(cached int) string {
				return fmt.Sprintf(`"usage":{"input_tokens":50,"input_tokens_details":{"cached_tokens":%d},"output_tokens":3}`, cached)
			},
			func(usage string) string {
				return named("response.created", "response.in_progress", "response.output_text.delta", `response.completed "response":{`+usage+"}")
			}},
		{messagesPath, "max_tokens", `"messages":[{"role":"user","content":"Hi"}],"stop_sequences":["."]`,
			func(cached int) string {
				return fmt.Sprintf(`"usage":{"input_tokens":%d,"output_tokens":3,"cache_read_input_tokens":%d}`, 50-cached, cached)
			},
			func(usage string) string {
				return named(`message_start "message":{`+usage+"}", "content_block_delta", "message_delta "+usage, "message_stop")
			}},
	} {
		for _, protocol := range []Protocol{Mooncake, NIXL} {
			r := start(t, func(c *Config) { c.Protocol = protocol }, P, D)
			prefiller, decoder := r.engines[0], r.engines[1]
			prefiller.fail(answer(200, jsonType, `{"stop_reason":"max_tokens","kv_transfer_params":{"do_remote_prefill":true},`+c.usage(16)+"}"))
			request := `{"` + c.limit + `":3,` + c.request

			decoder.fail(answer(200, jsonType, "{"+c.usage(50)+"}"))
			require.Equal(t, "{"+c.usage(16)+"}", r.do("POST", c.path, request+"}").text)
			decoder.fail(answer(200, streamType, c.stream(c.usage(50))))
			require.Equal(t, c.stream(c.usage(16)), r.do("POST", c.path, request+`,"stream":true}`).text)

			prefill, decode := prefiller.requests()[1].body, decoder.requests()[1].body
			require.JSONEq(t, `[1,false,true]`, prefill.Get("["+c.limit+",stream,kv_transfer_params.do_remote_decode]").Raw)
			require.False(t, prefill.Get("store").Bool() || prefill.Get("stop_sequences").Exists())
			require.JSONEq(t, `[3,true,true]`, decode.Get("["+c.limit+",stream,kv_transfer_params.do_remote_prefill]").Raw)
		}
	}
}

func TestNoDecoderWaitsForAPrefillThatHasStopped(t *testing.T) {
	r := start(t, nil, P, D)
	for _, e := range r.engines {
		e.fail(answer(200, jsonType, `{"stop_reason":"end_turn"}`))
	}
	require.Equal(t, http.StatusOK, r.do("POST", messagesPath, `{"max_tokens":3,"messages":[]}`).StatusCode)
	require.False(t, r.engines[1].requests()[0].body.Get("kv_transfer_params").Exists())
}

func TestNamedStreamsFail(t *testing.T) {
	const request = `{"input":"Hi","stream":true}`
	good := named("response.created", "response.output_text.delta", "response.completed")
	r := start(t, func(c *Config) { c.Policy.Routing = policy.RoundRobin }, policy.Plain, policy.Plain)
	r.engines[1].fail(answer(200, streamType, good))
	for _, beforeAToken := range []string{"", named(`response.failed "response":{"error":{"message":"no"}}`), named(`error "message":"no"`)} {
		r.engines[0].fail(answer(200, streamType, named("response.created", "response.in_progress")+beforeAToken))
		for range 2 {
			require.Equal(t, good, r.do("POST", "/v1/responses", request).text)
		}
	}
	require.NotEmpty(t, r.engines[0].requests())

	r = start(t, nil, policy.Plain)
	r.engines[0].fail(answer(200, streamType, named("message_start")))
	rest, ok := strings.CutPrefix(r.do("POST", messagesPath, request).text, named("message_start")+"event: error\ndata: ")
	require.True(t, ok, rest)
	require.Equal(t, `["error","api_error","invalid_response"]`, gjson.Get(rest, "[type,error.type,error.code]").Raw)
}

func TestGenerateIsSplitForSGLang(t *testing.T) {
	r := start(t, func(c *Config) { c.Protocol = SGLang }, P, D)
	for _, e := range r.engines {
		e.fail(answer(200, jsonType, `[{"text":"a"},{"text":"b"}]`))
	}
	require.Equal(t, `[{"text":"a"},{"text":"b"}]`, r.do("POST", "/generate", `{"input_ids":[[1,2],[3]],"bootstrap_host":"mine"}`).text)
	r.until(func() bool { return len(r.engines[0].requests()) == 1 })
	require.Equal(t, r.engines[0].requests()[0].body.Raw, r.engines[1].requests()[0].body.Raw)
	require.Equal(t, `["127.0.0.1","127.0.0.1"]`, r.engines[1].requests()[0].body.Get("bootstrap_host").Raw)
	r.refused(r.do("POST", "/generate", `{"text":"a","sampling_params":{"n":2}}`), http.StatusBadRequest, "unsupported_n")
}

func TestLimitsHoldOnEveryRoute(t *testing.T) {
	r := start(t, func(c *Config) { c.MaxBody = 1024 }, policy.Plain)
	slow := start(t, func(c *Config) { c.Timeout = 1 }, policy.Plain)
	r.engines[0].fail(answer(200, jsonType, `{"choices":[]}`))
	r.engines[0].serve("/detokenize", "{}")
	for _, a := range apis {
		require.Equal(t, http.StatusOK, r.do("POST", a.path, `{"input":"a","kv_transfer_params":{}}`).StatusCode, a.path)
		r.refused(r.do("POST", a.path, `{"input":"`+strings.Repeat("a", 1024)+`"}`), http.StatusRequestEntityTooLarge, "request_too_large")
		r.refused(r.do("POST", a.path, `[`), http.StatusBadRequest, "invalid_json")
		r.refused(slow.do("POST", a.path, `{}`), http.StatusGatewayTimeout, "timeout")
	}
	for _, got := range r.engines[0].requests() {
		require.Equal(t, `{"input":"a"}`, got.body.Raw)
	}
}

func TestOtherAPIsKeepTheirInstance(t *testing.T) {
	r := start(t, nil, policy.Plain, policy.Plain)
	for _, e := range r.engines {
		e.fail(answer(200, jsonType, `{}`))
	}
	text := quote(strings.Repeat("A long text. ", 500))
	for path, body := range map[string]string{"/v1/responses": `{"instructions":` + text + `,"input":"%d"}`,
		messagesPath: `{"cache_salt":"m","system":` + text + `,"messages":[{"content":"%d"}]}`, "/generate": `{"text":` + text + `,"rid":"%d"}`} {
		for i := range 2 {
			r.do("POST", path, fmt.Sprintf(body, i), requestIDHeader, "id")
			require.Equal(t, i == 1, r.get("/decisions/id").Get("attempts.0.prefill.cached_tokens").Int() > 1500, path)
		}
	}
}

func TestStoredResponsesAreFoundAtTheirEngine(t *testing.T) {
	r := start(t, func(c *Config) { c.Policy.Routing = policy.RoundRobin }, P, D, D, D)
	holder := r.engines[2]
	holder.fail(answer(200, jsonType, `{"id":"resp_1"}`))
	holder.serve("/v1/responses/resp_1", `{"id":"resp_1"}`)
	for range 3 {
		require.Equal(t, `{"id":"resp_1"}`, r.do("POST", "/v1/responses", `{"previous_response_id":"resp_1"}`).text)
	}
	require.Equal(t, `{"id":"resp_1"}`, r.do("GET", "/v1/responses/resp_1", "").text)
	require.Equal(t, `{"id":"resp_1"}`, r.do("POST", "/v1/responses/resp_1/cancel", "").text)
	require.Len(t, holder.requests(), 4)
	require.Empty(t, r.engines[0].requests(), "the prefiller does not have the earlier turns")
	for _, id := range []string{"resp_2", "../models", ".."} {
		require.Equal(t, http.StatusNotFound, r.do("POST", "/v1/responses", `{"previous_response_id":"`+id+`"}`).StatusCode)
	}
}

func TestRequestsGoToTheirModel(t *testing.T) {
	r := start(t, func(c *Config) { c.Protocol, c.Policy.Routing = SGLang, policy.Random }, P, D, P, D)
	for i, e := range r.engines {
		e.change(func() { e.engine.SGLang = true })
		e.serve("/v1/models", `{"data":[{"id":"`+either(i < 2, "org/a", "b")+`"}]}`)
	}
	r.until(func() bool { return !strings.Contains(r.get("/instances").Raw, "mock") })
	require.ElementsMatch(t, []any{"org/a", "b"}, gjson.Get(r.do("GET", "/v1/models", "").text, "data.#.id").Value())
	require.Equal(t, `{"id":"org/a"}`, r.do("GET", "/v1/models/org/a", "").text)
	r.refused(r.do("GET", "/v1/models/c", ""), http.StatusNotFound, "model_not_found")
	pair := func(model string) string {
		return r.served(r.post(strings.Replace(whole, "mock", model, 1))).Get("[prefill.instance,decode.instance]").Raw
	}
	a, b := fmt.Sprintf("[%q,%q]", r.engines[0].URL, r.engines[1].URL), fmt.Sprintf("[%q,%q]", r.engines[2].URL, r.engines[3].URL)
	for range 8 {
		require.Equal(t, []string{a, b, b}, []string{pair("org/a"), pair("b"), pair("b:adapter")})
		require.Contains(t, []string{a, b}, pair("unlisted"))
	}
	r.proxy.fleet.drain(r.engines[2].URL, draining)
	r.refused(r.post(strings.Replace(whole, "mock", "b", 1)), http.StatusServiceUnavailable, "no_instance")
}

func TestBinaryEmbeddings(t *testing.T) {
	r := start(t, nil, policy.Plain)
	r.engines[0].fail(answer(200, "application/octet-stream", "\x00\xff"))
	got := r.do("POST", "/v1/embeddings", `{"input":"a","encoding_format":"bytes"}`)
	require.Equal(t, []string{"\x00\xff", "yes"}, []string{got.text, got.Header.Get("X-Engine")})
}
