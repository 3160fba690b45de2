package proxy

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/failover"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// startRouter starts a proxy before one server, which plays a router and all its engines.
func startRouter(t *testing.T, changes ...func(*Config)) (*vllmRig, *server) {
	r := &vllmRig{rig: start(t, func(c *Config) {
		c.Router = true
		for _, change := range changes {
			change(c)
		}
	}, policy.Plain)}
	m, s := &mockVLLM{dies: r.next}, r.engines[0]
	withPlugin(m)
	s.change(func() { s.vllm = m })
	return r, s
}

// failTimes replaces a server's next n answers.
func (s *server) failTimes(n int32, h http.HandlerFunc) {
	var count atomic.Int32
	s.fail(func(w http.ResponseWriter, r *http.Request) { either(count.Add(1) <= n, h, s.vllm.ServeHTTP)(w, r) })
}

const brokenBySMG = `{"error":{"message":"Stream error","type":"stream_error"}}`

var badGateway = answer(http.StatusBadGateway, "text/html", "<h1>502 Bad Gateway</h1>")

func TestRouterCannotEndAStreamEarly(t *testing.T) {
	r, _ := startRouter(t)
	inComment := func(w http.ResponseWriter, request *http.Request, m *mockVLLM) {
		fmt.Fprint(w, ": se")
		ending(brokenBySMG)(w, request, m)
	}
	for path, body := range map[string]string{chatPath: twoChoices, messagesPath: streamed} {
		for _, how := range []death{cut, ending(brokenBySMG), inComment} {
			requireOneStream(t, r.begin(path, body, 5, how)(), either(path == chatPath, 2, 1))
		}
	}
	require.Contains(t, r.get("/metrics").Raw, "stream_pause_seconds_count 6")
}

func TestRoutersFailuresConcernOneAttempt(t *testing.T) {
	r, router := startRouter(t)
	for _, failure := range []http.HandlerFunc{badGateway, answer(http.StatusConflict, "application/json", "{}")} {
		rest := r.begin(chatPath, twoChoices, 5, cut)
		router.failTimes(6, failure)
		requireOneStream(t, rest(), 2)
	}
}

// Such an error may follow a crash, so the proxy must not multiply the client's retries. It may also follow a timeout or
// a short outage, so the proxy must not forbid them.
func TestRoutersAmbiguousErrorsArePassedOn(t *testing.T) {
	r, router := startRouter(t)
	for _, status := range []int{http.StatusBadGateway, http.StatusGatewayTimeout} {
		for path, body := range map[string]string{completionsAPI.path: whole, chatPath: twoChoices} {
			before := len(router.requests())
			router.failTimes(4, answer(status, "text/html", "<h1>Error</h1>"))
			for range 4 {
				got := r.do("POST", path, body)
				r.refused(got, status, "instance_error")
				require.Empty(t, got.Header.Get("X-Should-Retry"))
			}
			require.Len(t, router.requests(), before+4)
			require.NotContains(t, r.do("POST", path, body).text, `"error"`)
		}
	}
}

func TestRouterThatPassesOnRefusedConnections(t *testing.T) {
	var mu sync.Mutex
	dials := map[time.Time]int{} // by their deadline, so that checks and requests do not take each other's turns
	r := start(t, func(c *Config) {
		c.Router, c.Retries = true, 0
		c.dialer.ControlContext = func(ctx context.Context, _, _ string, _ syscall.RawConn) error {
			mu.Lock()
			defer mu.Unlock()
			deadline, _ := ctx.Deadline()
			dials[deadline]++
			return either[error](dials[deadline] <= 5, syscall.ECONNREFUSED, nil)
		}
	}, policy.Plain)
	r.served(r.post(whole))
	r.engines[0].Close()
	r.until(func() bool { return !r.proxy.fleet.ready() })
}

func TestCrashesBehindARouterCount(t *testing.T) {
	silently := func(http.ResponseWriter, *http.Request, *mockVLLM) {}
	for _, how := range []death{cut, silently, ending(brokenBySMG), ending(engineDead), ending("{")} {
		r, router := startRouter(t)
		rest := r.begin(chatPath, twoChoices, 5, how)
		r.plan(how, 1, 1, 1)
		require.Contains(t, rest(), crashingCode)
		require.Len(t, router.requests(), 3)
	}
}

func TestRouterThatDropsOurProtocol(t *testing.T) {
	r, router := startRouter(t)
	rest := r.begin(chatPath, twoChoices, 5, cut)
	router.failTimes(1, answer(http.StatusUnprocessableEntity, "text/plain", "unknown field `serry_resume`"))
	require.Contains(t, rest(), RecordDropped)
	require.Equal(t, resume.Replay, router.requests()[1].header.Get(resume.AliasHeader))

	router.vllm.plugin.Store(false)
	require.Equal(t, "no", r.post(streamed).Header.Get("X-Accel-Buffering"))
	r.until(func() bool { return r.get("/instances").Get("0.unprotected").Exists() })
	require.Contains(t, r.begin("/v1/completions", streamed, 1, cut)(), noPluginBehind)
}

func TestRouterCause(t *testing.T) {
	const envoy = "upstream connect error or disconnect/reset before headers. reset reason: "
	for _, c := range []struct {
		status int
		text   string
		took   time.Duration
		stage  failover.Stage
		want   failover.Cause
	}{
		{502, "Bad Gateway", 0, failover.Unanswered, failover.Ambiguous},
		{502, "Bad Gateway", 0, failover.Stranded, failover.Unrouted},
		{504, "Gateway Timeout", time.Minute, failover.Unanswered, failover.Ambiguous},
		{502, "Bad Gateway", time.Minute, failover.Stranded, failover.Ambiguous},
		{500, "call_upstream_connection_failed", time.Minute, failover.Unanswered, failover.Unrouted},
		{503, "No available workers", time.Minute, failover.Unanswered, failover.Overloaded},
		{503, envoy + "connection timeout", time.Minute, failover.Unanswered, failover.Unrouted},
		{503, envoy + "connection termination", 0, failover.Unanswered, failover.Broken},
	} {
		require.Equal(t, c.want, routerCause(&failure{status: c.status, text: c.text, header: http.Header{}}, c.took, c.stage), c)
	}
}

func TestRouterInFrontGetsOnlyTheName(t *testing.T) {
	r := startVLLM(t, 1, nil, withPlugin)
	r.engines[0].serve("/server_info", `{"api_key":"secret"}`)
	require.Equal(t, "mock", r.get("/server_info").Get("served_model_name").Str)
	require.NotContains(t, r.get("/get_server_info").Raw, "secret")
	r.post(whole, resume.AliasHeader, resume.Replay)
	require.Empty(t, r.engines[0].requests()[0].header.Get(resume.AliasHeader))
}

func TestDrillLeavesNoTrace(t *testing.T) {
	r := startVLLM(t, 2, func(c *Config) { c.AdminToken, c.MaxCrashes = "token", 1 }, withPlugin)
	first, second := r.engines[0], r.engines[1]
	drill := func() (string, gjson.Result) {
		got := r.do("POST", "/instances/drill?url="+first.URL, twoChoices, "Authorization", "Bearer token")
		stream, report, _ := strings.Cut(got.text, DrillNote)
		return stream, gjson.Parse(report)
	}
	r.refused(r.do("POST", "/instances/drill?url="+first.URL, twoChoices), http.StatusUnauthorized, "admin_token")
	for range 4 {
		stream, report := drill()
		requireOneStream(t, stream, 2)
		require.Equal(t, []any{first.URL, true, second.URL}, report.Get("[from,cut,to]").Value())
	}
	require.Empty(t, first.requests()[0].header.Get("Authorization"))
	require.Equal(t, "[[false,false],[1,1]]", r.get("/instances").Get("[#.suspect,#.peers]").Raw)

	r.proxy.fleet.drain(second.URL, draining)
	_, report := drill()
	require.NotEmpty(t, report.Get("error").Str)
	require.Contains(t, r.get("/instances").Raw, "the other instances are down or drained")
	require.NotRegexp(t, `(streams|requests|attempts|rejections)_total\S* [1-9]`, r.get("/metrics").Raw)
}
