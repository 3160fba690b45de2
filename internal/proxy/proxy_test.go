package proxy

import (
	"context"
	"encoding/binary"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/go-zeromq/zmq4"
	"github.com/go-zeromq/zmq4/security/null"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"
	"github.com/tinylib/msgp/msgp"

	"github.com/serry-project/serry/internal/model/tokenizer"
	"github.com/serry-project/serry/internal/model/tokenizer/tokenizertest"
	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/policy"
)

func TestProtocols(t *testing.T) {
	each(t, func(t *testing.T, protocol func(*Config), body string) {
		r := start(t, protocol, P, P, D, D)
		var group sync.WaitGroup
		for range 8 {
			group.Go(func() { assert.Equal(t, http.StatusOK, r.post(body).StatusCode) })
		}
		group.Wait()
		r.served(r.do("POST", chatPath, strings.Replace(body, `"prompt":"hello"`, `"messages":[{"role":"user","content":"hi"}]`, 1)))
		require.Len(t, append(r.engines[0].requests(), r.engines[1].requests()...), 9)
		for _, s := range append(r.engines[2].requests(), r.engines[3].requests()...) {
			require.True(t, s.body.Get("kv_transfer_params").Exists() || s.body.Get("bootstrap_room").Exists())
		}
	})
}

func TestPrefillLegAsksForOneToken(t *testing.T) {
	r := start(t, nil, P, D)
	const limits = `"max_tokens":3,"max_completion_tokens":3,"min_tokens":2,"stop":["x"],"stream":true,"stream_options":{"include_usage":true}`
	r.served(r.post("\ufeff" + `{"prompt":"h\u00e9","seed":12345678901234567890,` + limits + `}`))
	const kept = `{"prompt":"h\u00e9","seed":12345678901234567890,`
	require.Contains(t, r.engines[0].requests()[0].body.Raw, kept+`"stream":false,"max_tokens":1,"ignore_eos":true,"max_completion_tokens":1,"kv_`)
	require.Contains(t, r.engines[1].requests()[0].body.Raw, kept+limits+`,"kv_`)
}

func TestSeveralSequences(t *testing.T) {
	r := start(t, nil, P, D)
	r.served(r.post(`{"prompt":"a","n":2,"max_tokens":3}`))
	r.served(r.post(`{"prompt":["a","b"],"max_tokens":3}`))
	require.Empty(t, r.engines[0].requests(), "one transfer id cannot serve them")
	r.served(r.post(`{"prompt":[1,2],"max_tokens":3}`))
	require.Len(t, r.engines[0].requests(), 1)

	r = start(t, func(c *Config) { c.Protocol = SGLang }, P, D)
	r.served(r.post(`{"prompt":["a","b"],"max_tokens":3}`))
	rooms := r.engines[1].requests()[0].body.Get("bootstrap_room").Array()
	require.Len(t, rooms, 2)
	require.NotEqual(t, rooms[0].Raw, rooms[1].Raw)
}

func TestDataParallelRanks(t *testing.T) {
	r := start(t, func(c *Config) { c.Policy.Routing = policy.RoundRobin }, P, D)
	r.engines[0].change(func() { r.engines[0].engine.Ranks = 2 })
	r.until(func() bool { return len(r.get("/instances").Array()) == 3 })
	r.served(r.post(whole))
	r.served(r.post(whole))
	got := r.engines[0].requests()
	require.ElementsMatch(t, []string{"0", "1"}, []string{got[0].header.Get(rankHeader), got[1].header.Get(rankHeader)})
}

func TestHeadersPassThrough(t *testing.T) {
	r := start(t, func(c *Config) { c.APIKey = "ours" }, P, D)
	hop := either(*overHTTP2, nil, []string{"Connection", "X-Hop", "X-Hop", "1"}) // HTTP/2 has no such headers
	a := r.post(streamed, append(hop, "Authorization", "Bearer theirs", "Traceparent", "t", requestIDHeader, "a/b")...)
	r.served(a)
	require.Equal(t, "a/b", a.Header.Get(requestIDHeader))
	r.served(r.post(whole))
	for _, e := range r.engines {
		h := e.requests()[0].header
		require.Equal(t, []string{"Bearer theirs", "t", ""}, []string{h.Get("Authorization"), h.Get("Traceparent"), h.Get("X-Hop")})
		require.Regexp(t, `^a/b-\w+$`, h.Get(requestIDHeader))
		require.Equal(t, "Bearer ours", e.requests()[1].header.Get("Authorization"))
	}
	r.engines[1].fail(answer(200, "application/json", `{"choices":[]}`))
	require.Equal(t, "yes", r.post(whole).Header.Get("X-Engine"))
	require.Equal(t, "mock", gjson.Get(r.do("GET", "/v1/models", "").text, "data.0.id").Str)
}

func TestClientCannotChooseAddresses(t *testing.T) {
	const theirs = `{"kv_transfer_params":{"remote_host":"chosen.invalid"},"kv_transfer_param\u0073":{"a":"chosen"},"ec_transfer_params":"chosen",
		"bootstrap_host":"chosen.invalid","routed_dp_rank":"chosen","vllm_xargs":{"kv_transfer_params":"chosen","kept":1},`
	check := func(r *rig, body string) {
		r.served(r.post(theirs+body[1:], "X-Prefiller-Host-Port", "chosen.invalid:1", rankHeader, "chosen"))
		for _, e := range r.engines {
			s := e.requests()[0]
			require.NotContains(r.t, fmt.Sprint(s.header, s.body.Raw), "chosen")
			require.Equal(r.t, `{"kept":1}`, s.body.Get("vllm_xargs").Raw)
		}
	}
	each(t, func(t *testing.T, protocol func(*Config), body string) { check(start(t, protocol, P, D), body) })
	check(start(t, nil, policy.Plain), whole)
}

func document(name string) string {
	return fmt.Sprintf(`{"prompt":%q,"max_tokens":3}`, strings.Repeat(name+" is a long story. ", 200))
}

func TestRepeatedPrefixesFindTheirInstance(t *testing.T) {
	for _, roles := range [][]policy.Role{{P, P, P, D}, {policy.Plain, policy.Plain, policy.Plain}} {
		r := start(t, nil, roles...)
		for _, name := range []string{"a", "b", "c"} {
			first := r.served(r.post(document(name)))
			require.Zero(t, first.Get("prefill.cached_tokens").Int())
			again := r.served(r.post(document(name)))
			for _, o := range again.Get("prefill_options").Array() {
				require.Equal(t, o.Get("instance").Str == first.Get("prefill.instance").Str, o.Get("cached_tokens").Int() > 900, again.Raw)
			}
			require.Equal(t, again.Get("prefill_options.#(score<"+again.Get("prefill.score").Raw+")#").Raw, "[]", "the least score wins")
		}
		require.Zero(t, r.served(r.post(`{"cache_salt":"s",`+document("a")[1:])).Get("prefill.cached_tokens").Int())
	}
}

func TestAdaptersKeepPrefixesApart(t *testing.T) {
	r := start(t, nil, P, D)
	r.engines[0].change(func() { r.engines[0].engine.Adapters, r.engines[0].engine.SGLang = []string{"sql", "chat"}, true })
	r.engines[1].change(func() { r.engines[1].engine.SGLang = true })
	r.until(func() bool {
		return r.proxy.fleet.tokenSource(modelNames{"sql"}, false).adapter != ""
	})
	cached := func(model string) bool {
		return r.served(r.post(`{"model":"`+model+`",`+document("a")[1:])).Get("prefill.cached_tokens").Int() > 0
	}
	require.Equal(t, []bool{false, false, false}, []bool{cached("mock"), cached("sql"), cached("chat")})
	require.Equal(t, []bool{true, true, true}, []bool{cached("mock"), cached("sql"), cached("another name of the base model")})
}

// publisher gives the first engine a port for KV events, and returns a function that announces a cached prompt there.
func publisher(t *testing.T) (configure func(*Config), announce func(*rig, []int32)) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { _ = l.Close() })
	configure = func(c *Config) {
		target := c.Sources[0].Source.(discover.Target)
		target.Events = l.Addr().(*net.TCPAddr).Port
		c.Sources[0].Source = target
	}
	return configure, func(r *rig, tokens []int32) {
		tcp, err := l.Accept()
		require.NoError(t, err)
		t.Cleanup(func() { _ = tcp.Close() })
		c, err := zmq4.Open(tcp, null.Security(), zmq4.Pub, nil, true, nil)
		require.NoError(t, err)
		payload, err := msgp.AppendIntf(nil, []any{0.0, []any{[]any{"BlockStored", []any{1}, nil, tokens, len(tokens)}}})
		require.NoError(t, err)
		require.NoError(t, c.SendMsg(zmq4.NewMsgFrom(nil, binary.BigEndian.AppendUint64(nil, 0), payload)))
		r.until(func() bool { return r.get("/instances").Get("#(cached_tokens>0)").Exists() })
	}
}

func TestEventsWithTheEnginesTokens(t *testing.T) {
	configure, announce := publisher(t)
	r := start(t, configure, P, P, D)
	announce(r, []int32(strings.Repeat("a is a long story. ", 200))[:3200])
	got := r.served(r.post(document("a"))).Get("prefill")
	require.Equal(t, []any{r.engines[0].URL, 3200.0}, []any{got.Get("instance").Value(), got.Get("cached_tokens").Value()})
	require.Contains(t, r.get("/metrics").Raw, `serry_proxy_tokenized_total{method="engine"} 1`)
}

func TestFailedTokenizeNamesItsInstance(t *testing.T) {
	r := start(t, func(c *Config) { c.Tokenize, c.MaxBody = Engine, 8000 }, policy.Plain) // the prompt fits, but its tokens do not
	r.served(r.post(document("a"), requestIDHeader, "id"))
	require.Contains(t, r.get("/decisions/id").Get("tokenized_by").Str, "text, because "+r.engines[0].URL+"/tokenize failed")
	require.Contains(t, r.get("/metrics").Raw, `serry_proxy_tokenized_total{method="text"} 1`)
}

// chatHits checks that a conversation finds the instance that has announced its first turn, whose tokens are given.
func chatHits(t *testing.T, words *tokenizer.Tokenizer, system string, firstTurn []int32) {
	configure, announce := publisher(t)
	r := start(t, func(c *Config) { configure(c); c.Tokenizer = words }, P, P, D)
	announce(r, firstTurn)
	for _, e := range r.engines {
		e.serve("/tokenize", `{"tokens":[1]}`)
	}
	chat := `{"max_tokens":3,"messages":[{"role":"system","content":` + quote(system) +
		`},{"role":"user","content":"Why?"},{"role":"assistant","content":"Because."},{"role":"user","content":"And then?"}]`
	got := r.served(r.do("POST", chatPath, chat+"}")).Get("prefill")
	require.Equal(t, r.engines[0].URL, got.Get("instance").Str)
	require.EqualValues(t, len(firstTurn)/16*16, got.Get("cached_tokens").Int())
	r.served(r.do("POST", chatPath, chat+`,"tools":[{}]}`))
	for _, method := range []string{"tokenizer", "engine"} {
		require.Contains(t, r.get("/metrics").Raw, `serry_proxy_tokenized_total{method="`+method+`"} 1`)
	}

	// The engine has given other tokens for the first chat, which says nothing about completions.
	r.until(func() bool { return !r.proxy.tokenChecks.trusts(promptKind{"mock", true}) })
	require.Contains(t, r.get("/metrics").Raw, `serry_proxy_tokenizer_checks_total{outcome="different"} 1`)
	r.served(r.do("POST", chatPath, chat+"}", requestIDHeader, "chat"))
	r.served(r.post(whole, requestIDHeader, "completion"))
	require.Equal(t, "engine", r.get("/decisions/chat").Get("tokenized_by").Str)
	require.Equal(t, "tokenizer", r.get("/decisions/completion").Get("tokenized_by").Str)
}

func TestChatHits(t *testing.T) {
	dir, system := t.TempDir(), strings.Repeat("hello there, café user. ", 50)
	tokenizertest.Write(t, dir)
	words, err := tokenizer.Load(dir)
	require.NoError(t, err)
	tokens, err := words.Encode("<|start_of_role|>system<|end_of_role|>" + system + "<|end_of_text|>\n<|start_of_role|>user<|end_of_role|>Why?<|end_of_text|>\n")
	require.NoError(t, err)
	chatHits(t, words, system, tokens)
}

func TestRejection(t *testing.T) {
	r := start(t, func(c *Config) { c.Policy.TTFT = 30 }, P, D)
	r.engines[0].fail(hang)
	defer r.proxy.cancel()                                                       // the prefill outlives its client
	defer r.background(`{"prompt":"` + strings.Repeat("long", 500_000) + `"}`)() // about 245 s by the published model
	r.until(func() bool { return len(r.engines[0].requests()) == 1 })
	a := r.post(whole)
	r.refused(a, http.StatusTooManyRequests, "ttft_objective")
	wait, err := strconv.Atoi(a.Header.Get("Retry-After"))
	require.NoError(t, err)
	require.InDelta(t, 185, wait, 35)
	require.Len(t, r.engines[0].requests(), 1)
	require.Equal(t, "ttft", r.get("/decisions/"+a.Header.Get(requestIDHeader)).Get("attempts.0.rejected").Str)
}

func TestLateRejectionFreesTheBlocks(t *testing.T) {
	r := start(t, func(c *Config) { c.Policy.TBT, c.Policy.Rejection, c.Protocol = 0.001, policy.Late, NIXL }, P, D)
	r.engines[1].fail(hang)
	defer r.background(whole)()
	r.until(func() bool { return len(r.engines[1].requests()) == 1 })
	r.refused(r.post(whole), http.StatusTooManyRequests, "tbt_objective")
	require.Len(t, r.engines[0].requests(), 2)
	r.until(func() bool { return len(r.engines[1].requests()) == 2 })
	require.Equal(t, "[1,true]", r.engines[1].requests()[1].body.Get("[max_tokens,kv_transfer_params.do_remote_prefill]").Raw)
	r.proxy.cancel() // the decoder hangs
}

func TestDrain(t *testing.T) {
	r := start(t, nil, P, P, D)
	drain := func(verb string, e int) {
		require.Equal(t, http.StatusOK, r.do("POST", "/instances/"+verb+"?url="+url.QueryEscape(r.engines[e].URL+"/"), "").StatusCode)
	}
	drain("drain", 0)
	for range 4 {
		r.served(r.post(whole))
	}
	require.Empty(t, r.engines[0].requests())
	drain("drain", 1)
	r.refused(r.post(whole), http.StatusServiceUnavailable, "no_instance")
	r.refused(r.do("GET", "/readyz", ""), http.StatusServiceUnavailable, "no_instance")
	require.Equal(t, http.StatusOK, r.do("GET", "/health", "").StatusCode)
	drain("resume", 0)
	r.served(r.post(whole))
	require.Equal(t, http.StatusOK, r.do("GET", "/readyz", "").StatusCode)
	r.refused(r.do("POST", "/instances/drain?url=x", ""), http.StatusNotFound, "unknown_instance")
}

// switchable lists its engine only while it is on.
type switchable struct {
	discover.Source
	off atomic.Bool
}

func (s *switchable) Targets(ctx context.Context) ([]discover.Target, error) {
	if s.off.Load() {
		return nil, nil
	}
	return s.Source.Targets(ctx)
}

func TestUnlistedInstanceFinishesItsRequests(t *testing.T) {
	source, release := new(switchable), make(chan struct{})
	r := start(t, func(c *Config) { source.Source, c.Sources[0].Source = c.Sources[0].Source, source }, policy.Plain)
	r.engines[0].fail(func(w http.ResponseWriter, request *http.Request) {
		source.off.Store(true)
		<-release
		answer(200, "application/json", `{"choices":[]}`)(w, request)
	})
	go func() {
		defer close(release)
		assert.Eventually(t, func() bool { return r.get("/instances").Get("0.draining").Bool() }, patience, patience/10000)
	}()
	require.Equal(t, `{"choices":[]}`, r.post(whole).text)
	r.until(func() bool { return len(r.get("/instances").Array()) == 0 })
	source.off.Store(false)
	r.until(r.proxy.fleet.ready)
}

func TestAdminRoutesAreGuarded(t *testing.T) {
	r := start(t, func(c *Config) { c.AdminOpen = false }, policy.Plain)
	r.refused(r.do("GET", "/instances", ""), http.StatusForbidden, "admin_token")
	r = start(t, nil, policy.Plain)
	r.refused(r.do("POST", "/instances/drain", "", "Sec-Fetch-Site", "cross-site"), http.StatusForbidden, "admin_token")
	r = start(t, func(c *Config) { c.AdminToken = "right" }, policy.Plain)
	r.refused(r.do("GET", "/decisions/x", "", "Authorization", "Bearer wrong"), http.StatusUnauthorized, "admin_token")
	r.refused(r.do("GET", "/decisions/x", "", "Authorization", "Bearer right"), http.StatusNotFound, "unknown_request")
}

func TestForwardedCallsNeedTheAdminToken(t *testing.T) {
	r := start(t, nil, policy.Plain)
	guarded := start(t, func(c *Config) { c.AdminToken = "token" }, policy.Plain)
	for _, header := range []string{"Forwarded", "x-forwarded-for", "Via"} {
		r.refused(r.do("POST", "/instances/drain?url="+r.engines[0].URL, "", header, ""), http.StatusForbidden, "admin_token")
		r.served(r.post(whole, header, "a"))
		require.Equal(t, http.StatusOK, guarded.do("GET", "/instances", "", header, "a", "Authorization", "Bearer token").StatusCode)
	}
}
