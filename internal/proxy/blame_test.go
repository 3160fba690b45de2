package proxy

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/proxy/liveness"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/testing/long"
)

func inTurns(c *Config) { c.Policy.Routing = policy.RoundRobin }

func (r *rig) suspects() int { return int(r.get("/instances").Get("#(suspect==true)#|#").Int()) }

func TestErrorCountsOnlyAfterSuccessElsewhere(t *testing.T) {
	r := start(t, inTurns, policy.Plain, policy.Plain)
	for _, s := range r.engines {
		s.serve("/metrics", "vllm:num_requests_running{engine=\"0\"} 0\nvllm:num_requests_running{engine=\"1\"} 0\n")
	}
	r.until(func() bool { return r.get("/instances").Get("#").Int() == 4 })
	for _, failure := range []http.HandlerFunc{answer(500, jsonType, "{}"), answer(503, jsonType, "{}"), crash} {
		for _, s := range r.engines {
			s.fail(failure)
		}
		for n := range liveness.MaxStrikes {
			require.NotEqual(t, http.StatusOK, r.post(fmt.Sprintf(`{"prompt":"bad image %d"}`, n)).StatusCode)
		}
		require.Zero(t, r.suspects())
	}
	r.engines[1].fail(nil)
	for before := len(r.engines[0].requests()); len(r.engines[0].requests()) == before; {
		r.served(r.post(whole))
	}
	require.Equal(t, `["`+r.engines[0].URL+`"]`, r.get("/instances").Get("#(suspect==true)#.url").Raw)
}

func TestAttemptsThatDidNoWorkCostNoRetry(t *testing.T) {
	roles := make([]policy.Role, 12)
	for i := range roles {
		roles[i] = policy.Plain
	}
	r := start(t, func(c *Config) { inTurns(c); c.ProbeInterval = time.Hour }, roles...)
	for i, s := range r.engines[1:] {
		s.fail(answer(http.StatusServiceUnavailable, jsonType, "{}"))
		if i%2 == 0 {
			s.Close()
		}
	}
	r.proxy.transport.CloseIdleConnections()
	for range 4 {
		r.served(r.post(whole))
	}
}

func TestCrashingRequestSparesTheLastInstance(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	r := startVLLM(t, 3, func(c *Config) { c.StallTimeout = shortStall }, withPlugin)
	for _, s := range r.engines {
		s.fail(func(w http.ResponseWriter, request *http.Request) {
			s.vllm.sick.Store(true)
			crash(w, request)
		})
	}
	got := r.post(whole)
	r.refused(got, http.StatusServiceUnavailable, "last_instance")
	require.Equal(t, "false", got.Header.Get("X-Should-Retry"))
	r.refused(r.post(whole), http.StatusServiceUnavailable, "last_instance")
	require.Len(t, r.proxy.fleet.healthy(), 1)
	for _, s := range r.engines {
		s.fail(nil)
	}
	r.served(r.post(document("another")))
	for _, s := range r.engines {
		s.vllm.sick.Store(false)
	}
	r.until(func() bool { return len(r.proxy.fleet.healthy()) == 3 })
	r.served(r.post(whole))
}

func TestEachAttemptHasItsOwnID(t *testing.T) {
	r := start(t, nil, policy.Plain)
	s := r.engines[0]
	var mu sync.Mutex
	known := map[string]bool{}
	s.fail(func(w http.ResponseWriter, request *http.Request) {
		text, _ := io.ReadAll(request.Body)
		body := gjson.ParseBytes(text)
		ids := body.Get("[request_id,rid]|@flatten").Raw + request.Header.Get(requestIDHeader)
		mu.Lock()
		defer mu.Unlock()
		if known[ids] || strings.Contains(body.Get("rid").Raw, `"job`) {
			t.Errorf("the engine may confuse %s with another request", ids)
		}
		known[ids] = true
		object := fmt.Sprintf(`{"id":%q,"choices":[]}`, ids)
		switch {
		case len(known)%2 == 1:
			answer(http.StatusServiceUnavailable, jsonType, "{}")(w, request)
		case body.Get("bad").Bool():
			answer(http.StatusBadRequest, jsonType, object)(w, request)
		case body.Get("stream").Bool():
			answer(http.StatusOK, eventStream, "data: "+object+"\n\ndata: [DONE]\n\n")(w, request)
		default:
			answer(http.StatusOK, jsonType, object)(w, request)
		}
	})
	for _, c := range []struct{ fields, header, want string }{
		{`"a":1`, "job 1", "[]job 1"},
		{`"request_id":"job-1"`, "", `["job-1"]`},
		{`"rid":"job-1"`, "h", `["job-1"]h`},
		{`"rid":["job-1","job-10"]`, "h", `["job-1","job-10"]h`},
	} {
		for _, more := range []string{`"stream":false`, `"stream":true`, `"bad":true`} {
			got := r.post(`{"prompt":"a",`+c.fields+","+more+"}", either(c.header == "", nil, []string{requestIDHeader, c.header})...)
			require.Equal(t, c.want, gjson.Get(strings.TrimPrefix(got.text, "data: "), "id").Str, got.text)
		}
	}
}

// rewrite replaces a key file, and lets the proxy read it at once.
func rewrite(t *testing.T, file *keyfile.File[keyfile.Keys], text string) {
	require.NoError(t, os.WriteFile(file.Path()+".new", []byte(text), 0o600))
	require.NoError(t, os.Rename(file.Path()+".new", file.Path()))
	file.Reload()
}

func TestInstanceThatRefusesTheProxysKey(t *testing.T) {
	clients := keyFile(t, "alice", nil)
	r := start(t, func(c *Config) { inTurns(c); c.ClientKeys, c.APIKey = clients, "first" }, policy.Plain, policy.Plain)
	alice := []string{"X-Api-Key", "alice"}
	r.engines[0].guarding("/v1", "second")
	for range 4 {
		r.served(r.post(whole, alice...))
		require.Equal(t, http.StatusOK, r.do("GET", "/v1/models", "", alice...).StatusCode)
	}
	r.until(func() bool { return len(r.proxy.fleet.healthy()) == 1 })
	require.Equal(t, errKeyRefused.Error(), r.get("/instances").Get("#(ready==false).problem").Str)

	r.engines[1].guarding("/v1", "second")
	r.until(func() bool { return r.do("GET", "/readyz", "").StatusCode == http.StatusServiceUnavailable })
	for _, path := range []string{completionsAPI.path, "/v1/rerank"} {
		r.refused(r.do("POST", path, whole, alice...), http.StatusBadGateway, "engine_key")
	}
	r.engines[0].guarding("/v1", "first")
	r.until(r.proxy.fleet.ready)
}

func TestInstanceThatRefusesALentKey(t *testing.T) {
	r := start(t, func(c *Config) { inTurns(c); c.APIKey = "first" }, policy.Plain, policy.Plain)
	refusing := r.engines[0]
	refusing.guarding("/v1", "second")
	r.until(func() bool { return r.get("/instances").Get("#(problem)#|#").Int() == 1 })
	for range 4 {
		require.Len(t, r.served(r.post(whole)).Get("decode_options").Array(), 1)
	}
	for range 4 {
		r.served(r.post(whole, "Authorization", "Bearer second"))
	}
	require.NotEmpty(t, refusing.requests(), "it serves the clients that bring its key")
}

func TestEnginesKeyChangesOneInstanceAtATime(t *testing.T) {
	clients := keyFile(t, "alice", nil)
	for _, during := range []string{"second\nfirst\n", "second\n"} {
		keys := keyFile(t, "first\n", nil)
		r := start(t, func(c *Config) { inTurns(c); c.ClientKeys, c.EngineKey = clients, keys }, policy.Plain, policy.Plain)
		allServed := func() {
			for range 4 {
				r.served(r.post(whole, "X-Api-Key", "alice"))
			}
			r.until(func() bool { return len(r.proxy.fleet.healthy()) == 2 })
		}
		for _, s := range r.engines {
			s.guarding("/v1", "first")
		}
		rewrite(t, keys, during)
		for _, s := range r.engines {
			allServed()
			s.guarding("/v1", "second")
		}
		allServed()
	}
}

func TestRouterWithTwoKeys(t *testing.T) {
	keys := keyFile(t, "first\nsecond\n", nil)
	r := start(t, func(c *Config) { c.Router, c.EngineKey = true, keys }, policy.Plain)
	r.engines[0].guarding("/v1", "second")
	r.served(r.post(whole))
}

func TestPrivateKeyIsNotLent(t *testing.T) {
	for _, private := range []bool{false, true} {
		r := start(t, func(c *Config) { c.APIKey, c.PrivateKey = "right", private }, policy.Plain)
		r.engines[0].guarding("/v1", "right")
		for range liveness.MaxStrikes {
			require.Equal(t, http.StatusUnauthorized, r.post(whole, "Authorization", "Bearer wrong").StatusCode)
		}
		require.Equal(t, either(private, http.StatusUnauthorized, http.StatusOK), r.post(whole).StatusCode)
		r.served(r.post(whole, "Authorization", "Bearer right"))
		require.Equal(t, `[true,false,"mock"]`, r.get("/instances").Get("0.[ready,suspect,models.0]").Raw)
	}
}
