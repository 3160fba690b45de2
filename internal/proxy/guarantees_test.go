package proxy

import (
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/failover"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
	"github.com/serry-project/serry/internal/testing/long"
)

// The simulation in package failover checks the decisions. These tests check that the I/O feeds and obeys them.

func (r *fleetRig) untilState(s *stepper, state string) {
	r.t.Helper()
	r.until(func() bool { return r.instance(s.server).Get("state").Str == state })
}

func (r *vllmRig) attempts() (n int) {
	for _, e := range r.engines {
		n += len(e.requests())
	}
	return n
}

func TestInstanceThatClosesItsPortFinishesItsStreams(t *testing.T) {
	r := startFleet(t, 2, func(c *Config) { c.ProbeTimeout = patience })
	old, s := r.steppers[0], r.stream(10, "")
	r.enable(r.steppers[1])
	require.NoError(t, old.Listener.Close())
	old.Config.SetKeepAlivesEnabled(false)
	r.untilState(old, "draining")
	old.allowed.Store(10)
	require.Equal(t, said("a", 0, 10), s.rest())
	require.Equal(t, 1, r.attempts())
	r.untilState(old, "dead")
}

func TestPauseOutlastsTheStallTimeout(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	r := startFleet(t, 1, func(c *Config) { c.StallTimeout = 3 * time.Second })
	only, s := r.steppers[0], r.stream(10, "")
	only.vllm.state.Store("paused")
	r.untilState(only, "paused")
	status := r.later(whole)
	time.Sleep(r.proxy.cfg.StallTimeout + time.Second)
	require.Equal(t, "ready", r.get("/readyz").Get("status").Str)
	require.Equal(t, http.StatusOK, r.do("GET", "/v1/models", "").StatusCode)
	require.Equal(t, http.StatusOK, r.do("POST", "/detokenize", `{"tokens":[1]}`).StatusCode)
	require.Equal(t, 1, r.attempts())
	only.allowed.Store(10)
	only.vllm.state.Store("")
	require.Equal(t, said("a", 0, 10), s.rest())
	require.Equal(t, http.StatusOK, status())
	r.counted(streamContinued, 0)
}

func TestContinuationKeepsItsPlace(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	r := startFleet(t, 2, func(c *Config) { c.StallTimeout = 3 * time.Second })
	s, survivor := r.stream(10, ""), r.steppers[1]
	survivor.vllm.stalled.Store("0")
	r.proxy.fleet.drain(survivor.URL, serving)
	r.kill(r.steppers[0])
	time.Sleep(r.proxy.cfg.StallTimeout + time.Second)
	survivor.allowed.Store(10)
	require.Equal(t, said("a", 0, 10), s.rest())
	require.Len(t, survivor.requests(), 1)
}

func TestCrashingRequestIsRefusedWithItsKey(t *testing.T) {
	r := startVLLM(t, 1, func(c *Config) { c.CrashWindow = patience }, nil)
	r.engines[0].fail(crash)
	for range 2 {
		a := r.post(whole, "Authorization", "Bearer a")
		r.refused(a, http.StatusInternalServerError, crashingCode)
		require.Equal(t, "false", a.Header.Get("x-should-retry"))
		require.Equal(t, 3, r.attempts())
	}
	r.engines[0].fail(nil)
	r.served(r.post(whole, "Authorization", "Bearer b"))
	r.served(r.post(document("other"), "Authorization", "Bearer a"))
}

func TestLateDeathsCount(t *testing.T) {
	for _, hangs := range []bool{false, true} {
		r := startFleet(t, 5, func(c *Config) { c.CrashWindow = 0 })
		r.enable(r.steppers...)
		for _, s := range r.steppers {
			s.fail(func(w http.ResponseWriter, request *http.Request) {
				s.vllm.sick.Store(true)
				either(hangs, hang, crash)(w, request)
			})
		}
		r.refused(r.post(whole), http.StatusInternalServerError, crashingCode)
		require.Equal(t, 3, r.attempts())
	}
}

func TestOwnErrorIsPassedOn(t *testing.T) {
	for path, event := range map[string]string{
		chatPath:          `{"error":{"message":"bad grammar","code":500}}`,
		messagesPath:      `{"type":"error","error":{"type":"internal_error","message":"bad grammar"}}`,
		responsesAPI.path: `{"type":"response.failed","response":{"error":{"code":"server_error","message":"bad grammar"}}}`,
	} {
		r := startVLLM(t, 4, nil, withPlugin)
		text := r.begin(path, streamed, 5, func(w http.ResponseWriter, request *http.Request, m *mockVLLM) {
			r.plan(ending(event), 1, 1, 1)
			ending(event)(w, request, m)
		})()
		require.Contains(t, text, `"message":"bad grammar"`)
		require.Equal(t, 2, r.attempts())
	}
}

func TestGroupDiesOnce(t *testing.T) {
	r := startFleet(t, 6, func(c *Config) {
		for i := range c.Sources {
			target := c.Sources[i].Source.(discover.Target)
			target.Group = fmt.Sprint(i / 5)
			c.Sources[i].Source = target
		}
	})
	for _, s := range r.steppers[:5] {
		s.fail(func(w http.ResponseWriter, request *http.Request) {
			r.kill(s)
			if r.attempts() == 4 {
				r.enable(r.steppers[5])
			}
			crash(w, request)
		})
		r.enable(s)
	}
	require.Equal(t, http.StatusOK, r.post(whole).StatusCode)
	require.Equal(t, 5, r.attempts(), "it prefers the other group to the last rank")
}

// The target samples other tokens each time, and queues the first switch.
func TestMoveNeverSplicesTwoSamplings(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	r := startFleet(t, 2, func(c *Config) { c.AnyWeights = true })
	old, target, s := r.steppers[0], r.steppers[1], r.stream(20, "")
	var calls atomic.Int32
	admit := make(chan struct{})
	target.fail(func(w http.ResponseWriter, request *http.Request) {
		n := calls.Add(1)
		if n <= 3 {
			select {
			case <-either(n == 2, nil, admit):
			case <-request.Context().Done():
				return
			}
		}
		target.weights.Store(fmt.Sprintf("t%d.", n))
		target.generate(w, request)
	})
	r.enable(target)
	r.proxy.fleet.drain(old.URL, moving)
	for _, step := range []struct{ call, tokens int }{{1, 8}, {3, 12}} {
		r.until(func() bool { return int(calls.Load()) == step.call })
		old.allowed.Store(int64(step.tokens))
		s.read(func() bool { return s.text == said("a", 0, step.tokens) })
		admit <- struct{}{}
	}
	text := s.rest()
	require.Equal(t, said("a", 0, 12)+said(fmt.Sprintf("t%d.", calls.Load()), 12, 20), text)
	r.counted(streamMoved, 1)
}

func TestFewStreamsMoveAtATimeAndSurviveTheOldInstance(t *testing.T) {
	r := startFleet(t, 2, nil)
	old, target := r.steppers[0], r.steppers[1]
	var streams []*reader
	for range 2 * failover.MaxMoves {
		streams = append(streams, r.stream(10, ""))
	}
	r.proxy.fleet.drain(target.URL, serving)
	r.proxy.fleet.drain(old.URL, moving)
	r.until(func() bool { return len(target.requests()) >= failover.MaxMoves })
	old.allowed.Store(7)
	for _, s := range streams {
		s.read(func() bool { return strings.Contains(s.text, "a6") })
	}
	require.Len(t, target.requests(), failover.MaxMoves)
	r.kill(old)
	r.enable(target)
	for _, s := range streams {
		require.Equal(t, said("a", 0, 10), s.rest())
	}
}

func TestWarmUpStoresNoResponse(t *testing.T) {
	r := startRoles(t, func(c *Config) { c.Protocol = NIXL }, withPlugin, P, D, D)
	r.engines[0].fail(answer(http.StatusOK, jsonType, `{"kv_transfer_params":{"do_remote_prefill":true}}`))
	rest := r.begin(responsesAPI.path, streamed, 4, func(w http.ResponseWriter, request *http.Request, _ *mockVLLM) {
		r.proxy.fleet.drain("http://"+request.Host, moving)
		_, _ = io.WriteString(w, keepAliveComment)
		_ = http.NewResponseController(w).Flush()
		hang(w, request)
	})
	requireOneStream(t, rest(), 1)
	replays := slices.DeleteFunc(slices.Concat(r.engines[1].requests(), r.engines[2].requests()), func(s seen) bool {
		return s.header.Get(resume.Header) != resume.Replay
	})
	const shown = "[store,request_id,kv_transfer_params.do_remote_prefill]"
	require.Equal(t, "[false,true]", replays[0].body.Get(shown).Raw)
	require.Regexp(t, `^\["resp_\d+"\]$`, replays[len(replays)-1].body.Get(shown).Raw)
}

func TestStoppingProxyEndsEveryRequestVisibly(t *testing.T) {
	r := startFleet(t, 2, nil)
	stranded := r.stream(10, "")
	r.steppers[1].weights.Store("b")
	r.kill(r.steppers[0])
	r.untilState(r.steppers[0], "dead")
	r.proxy.fleet.drain(r.steppers[1].URL, serving)
	running, answered := r.stream(10, ""), make(chan reply)
	go func() { answered <- r.post(`{"prompt":"hi","max_tokens":10}`) }()
	r.until(func() bool { return r.attempts() == 4 })
	r.proxy.Interrupt()
	require.Equal(t, said("b", 0, 5)+stoppingCode, running.rest())
	require.Equal(t, said("a", 0, 5)+stoppingCode, stranded.rest())
	require.Equal(t, stoppingCode, gjson.Get((<-answered).text, "error.code").Str)
}

func TestNestedProxiesShareTheirLimitAndReports(t *testing.T) {
	inner := startVLLM(t, 2, func(c *Config) { c.Inner, c.Retries, c.CrashWindow = true, 1, patience }, withPlugin)
	outer := start(t, func(c *Config) { c.Sources[0].Source = discover.Target{URL: inner.plain, Host: "127.0.0.1"} }, policy.Plain)
	for i, e := range inner.engines {
		e.vllm.stalled.Store([]string{"0.5", "0"}[i])
		e.fail(crash)
	}
	inner.until(func() bool { return inner.do("GET", "/health", "").Header.Get(resume.StalledHeader) == "0.0" })
	a := outer.post(whole, crashesHeader, "2")
	outer.refused(a, http.StatusInternalServerError, crashingCode)
	require.Equal(t, 3, inner.attempts())
	require.Empty(t, a.Header.Get(crashesHeader))
}
