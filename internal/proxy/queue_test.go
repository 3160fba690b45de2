package proxy

import (
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
	"github.com/serry-project/serry/internal/testing/long"
)

// shortStall is long enough for a busy machine to deliver a heartbeat or a health check within it.
const shortStall = 2 * time.Second

func impatient(c *Config) { c.StallTimeout = shortStall }

// waiting opens a stream, and calls tick every 20 ms until that returns false. The stream then goes on as usual.
func (s *server) waiting(tick func(w io.Writer, waited time.Duration) bool) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", eventStream)
		w.Header().Set(resume.Header, resume.Protocol)
		for waited := time.Duration(0); tick(w, waited); waited += pollInterval { // a stall of the machine does not count
			_ = http.NewResponseController(w).Flush()
			if !sleep(r.Context(), pollInterval) {
				return
			}
		}
		s.vllm.ServeHTTP(w, r)
	}
}

func beat(w io.Writer, stalled time.Duration) {
	fmt.Fprintf(w, "%s%.1f\n\n", resume.HeartbeatNote, stalled.Seconds())
}

// inQueue is the tick of a request that waits for longer than the stall timeout, on an engine that makes steps.
func inQueue(w io.Writer, waited time.Duration) bool {
	beat(w, 0)
	return waited < 3*shortStall/2
}

// keepAliveComment is what vLLM sends with --sse-keep-alive-interval.
const keepAliveComment = ": keep-alive\n\n"

// withoutKeepAlives removes the empty lines that end no event.
func withoutKeepAlives(stream string) string {
	return regexp.MustCompile(`\n{3,}`).ReplaceAllString(strings.TrimLeft(stream, "\n"), "\n\n")
}

// requireChat checks a whole stream of twoChoices.
func requireChat(t *testing.T, got reply) {
	require.NotContains(t, got.text, "serry")
	requireOneStream(t, withoutKeepAlives(got.text), 2)
}

func TestAnswerMayTakeLongToBegin(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	const limit = time.Second
	r := start(t, func(c *Config) { c.ClientTimeout = limit }, policy.Plain)
	s := r.engines[0]
	s.fail(func(w http.ResponseWriter, request *http.Request) {
		time.Sleep(3 * limit / 2)
		if request.URL.Path == completionsAPI.path {
			s.engine.ServeHTTP(w, request)
		}
	})
	for _, got := range []reply{r.post(whole), r.post(streamed), r.do("POST", "/v1/rerank", "{}")} {
		require.Equal(t, either(*overHTTP2, 2, 1), got.ProtoMajor)
		require.Equal(t, http.StatusOK, got.StatusCode, got.text)
	}
}

func TestHeartbeatsExcuseAQueue(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	r, router := startRouter(t, func(c *Config) { impatient(c); c.KeepAlive = shortStall / 4 })
	router.fail(router.waiting(inQueue))
	got := r.do("POST", chatPath, twoChoices, resume.HeartbeatHeader, "99")
	require.True(t, strings.HasPrefix(got.text, keepAliveLine), "the client has its headers while it waits")
	requireChat(t, got)
	require.Len(t, router.requests(), 1)
	require.Equal(t, "0.5", router.requests()[0].header.Get(resume.HeartbeatHeader))
}

func TestHeartbeatsPassAnInnerProxy(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	inner := startVLLM(t, 1, func(c *Config) { c.Inner, c.KeepAlive = true, time.Millisecond }, withPlugin)
	inner.engines[0].fail(inner.engines[0].waiting(inQueue))
	outer := start(t, func(c *Config) {
		impatient(c)
		c.Router, c.Sources[0].Source = true, discover.Target{URL: inner.plain, Host: "127.0.0.1"}
	}, policy.Plain)
	requireChat(t, outer.do("POST", chatPath, twoChoices))
	require.Len(t, inner.engines[0].requests(), 1)
}

func TestReportedProgressExcusesAQueue(t *testing.T) {
	long.Slow(t)
	var step atomic.Int64
	for name, progress := range map[string]func(*mockVLLM){
		"an older plugin": func(m *mockVLLM) { m.stalled.Store("0.0") },
		"other requests":  func(m *mockVLLM) { m.metrics.Store(fmt.Sprintf("vllm:generation_tokens_total{} %d\n", step.Add(1))) },
		"a long prefill": func(m *mockVLLM) {
			m.metrics.Store(fmt.Sprintf("vllm:prompt_tokens_total{} 1\nvllm:kv_cache_usage_perc{} 0.%06d\n", step.Add(1)))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := startVLLM(t, 1, impatient, withPlugin)
			s := r.engines[0]
			s.fail(s.waiting(func(_ io.Writer, waited time.Duration) bool {
				progress(s.vllm)
				return waited < 3*shortStall/2
			}))
			requireChat(t, r.do("POST", chatPath, twoChoices))
			require.Len(t, s.requests(), 1)
		})
	}
}

// The plugin reports a hang, and a wait for KV blocks, as a time that grows.
func TestHeartbeatsDoNotExcuseAHang(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	r := startVLLM(t, 1, impatient, withPlugin)
	s := r.engines[0]
	s.vllm.stalled.Store("0.0")
	s.failTimes(1, s.waiting(func(w io.Writer, waited time.Duration) bool { beat(w, waited); return true }))
	requireChat(t, r.do("POST", chatPath, twoChoices))
	require.Contains(t, r.get("/metrics").Raw, `reason="instance_stalled",role="plain"} 1`)
}

func TestLostHostBehindARouter(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	r, router := startRouter(t, func(c *Config) { c.ProbeTimeout = 300 * time.Millisecond })
	rest := r.begin(chatPath, twoChoices, 5, func(w http.ResponseWriter, request *http.Request, _ *mockVLLM) {
		router.failTimes(1, hang) // the router has not noticed
		beat(w, 0)
		_ = http.NewResponseController(w).Flush()
		<-request.Context().Done()
	})
	requireOneStream(t, rest(), 2)
	require.GreaterOrEqual(t, len(router.requests()), 3)
	require.NotContains(t, r.get("/metrics").Raw, "instance_stalled")
}

func TestOnlyAHeartbeatPromisesMore(t *testing.T) {
	t.Parallel()
	r, router := startRouter(t, func(c *Config) { c.ProbeTimeout = 200 * time.Millisecond })
	router.fail(router.waiting(func(_ io.Writer, waited time.Duration) bool { return waited < 1500*time.Millisecond }))
	requireChat(t, r.do("POST", chatPath, twoChoices))
	require.Len(t, router.requests(), 1)
}

func TestRoutersReadTimeoutIsNoCrash(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	r, router := startRouter(t, func(c *Config) { c.MaxCrashes = 1 })
	router.failTimes(1, router.waiting(func(_ io.Writer, waited time.Duration) bool {
		if waited > 2*maxHeartbeat {
			panic(http.ErrAbortHandler)
		}
		return true
	}))
	got := r.do("POST", chatPath, twoChoices)
	r.refused(got, http.StatusBadGateway, "connection_failed")
	require.Empty(t, got.Header.Get("X-Should-Retry"))
	require.Len(t, router.requests(), 1)
	requireChat(t, r.do("POST", chatPath, twoChoices))
}

func TestInstanceThatLooksHungGetsNothingNew(t *testing.T) {
	r := startVLLM(t, 2, func(c *Config) { c.Policy.Routing = policy.RoundRobin }, withPlugin)
	hung, other := r.engines[0], r.engines[1]
	hung.vllm.stalled.Store("6.0")
	r.until(func() (slow bool) {
		r.proxy.fleet.decide(func(time.Time) { slow = r.proxy.fleet.engines[0].live.LooksHung() })
		return slow
	})
	var sending sync.WaitGroup
	for range 4 {
		sending.Go(func() { r.post(whole) })
		sending.Go(func() { r.do("POST", "/v1/rerank", "{}") })
	}
	sending.Wait()
	require.Empty(t, hung.requests())
	r.proxy.fleet.drain(other.URL, draining)
	r.served(r.post(whole))
}

func TestLateErrorOfAnOpenedStreamIsTheEnginesOwn(t *testing.T) {
	r, router := startRouter(t)
	const theirs = `{"object":"error","message":"too long","code":400}`
	event := resume.HeartbeatNote + "0.0\n\n" + `data: {"error":{"message":"x","code":400},"serry_answer":` + theirs + "}\n\n"
	router.fail(router.waiting(func(w io.Writer, waited time.Duration) bool { fmt.Fprint(w, event); return true }))
	got := r.do("POST", chatPath, twoChoices)
	require.Equal(t, []any{http.StatusBadRequest, theirs}, []any{got.StatusCode, got.text})
}

func FuzzHeartbeats(f *testing.F) {
	f.Add("data: {}\n\n", "1.5")
	f.Add("event: a\r\ndata: {\"id\":\"TAG-1\"}\r\n\r\n", "NaN")
	f.Fuzz(func(t *testing.T, events, seconds string) {
		stalled, _ := parseSeconds(seconds)
		require.GreaterOrEqual(t, stalled, time.Duration(0))
		require.Equal(t, strings.ReplaceAll(events, "TAG-", ""), string(tags{[]byte("TAG-")}.remove([]byte(events))))
		clean := string(withoutHeartbeats([]byte(events + "\n\n")))
		note := resume.HeartbeatNote + "0.0\n\n"
		require.Equal(t, clean+clean, string(withoutHeartbeats([]byte(note+clean+note+clean+note))))
	})
}
