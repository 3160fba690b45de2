package proxy

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/testing/long"
)

func (r *rig) untilAll(condition func(*engine) bool) {
	r.t.Helper()
	r.until(func() (all bool) {
		f := r.proxy.fleet
		f.decide(func(time.Time) { all = !slices.ContainsFunc(f.engines, func(e *engine) bool { return !condition(e) }) })
		return all
	})
}

func (r *rig) received() (counts []int, total int) {
	for _, s := range r.engines {
		counts = append(counts, len(s.requests()))
		total += counts[len(counts)-1]
	}
	return counts, total
}

// pauseWith pauses all instances, and returns when so many requests wait.
func (r *vllmRig) pauseWith(requests int) *sync.WaitGroup {
	for _, s := range r.engines {
		s.vllm.state.Store("paused")
	}
	r.untilPaused(len(r.engines))
	var sending sync.WaitGroup
	for range requests {
		sending.Go(func() { assert.Equal(r.t, http.StatusOK, r.post(whole).StatusCode) })
	}
	r.until(func() bool { return r.proxy.fleet.waiting() == int64(requests) })
	return &sending
}

func TestWaitingRequestsAreSpread(t *testing.T) {
	for _, routing := range []policy.Routing{policy.Defaults().Routing, policy.RoundRobin} {
		r := startVLLM(t, 4, func(c *Config) { c.Policy.Routing = routing }, withPlugin)
		sending := r.pauseWith(80)
		require.Contains(t, r.get("/metrics").Raw, "serry_proxy_waiting_requests 80")
		require.NotContains(t, r.get("/metrics").Raw, "serry_proxy_buffered_bytes 0\n")
		began := time.Now()
		for n, s := range r.engines {
			s.vllm.state.Store("")
			r.until(func() bool { return r.proxy.fleet.waiting() <= int64(80-18*(n+1)) })
		}
		sending.Wait()
		counts, total := r.received()
		require.Equal(t, 80, total)
		if time.Since(began) < 10*time.Second { // or else the instances were not seconds apart
			require.LessOrEqual(t, slices.Max(counts), 30, counts)
		}
		r.until(func() bool { return r.proxy.buffered.used.Load() == 0 })
	}
}

func TestRequestsDoNotWaitForAnInstanceThatStaysPaused(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	r := startVLLM(t, 2, nil, withPlugin)
	sending := r.pauseWith(30)
	r.engines[0].vllm.state.Store("")
	sending.Wait()
	require.Len(t, r.engines[0].requests(), 30)
}

func TestFullFleetIsSweptOnce(t *testing.T) {
	const instances, requests = 30, 10
	r := startVLLM(t, instances, func(c *Config) { c.ProbeInterval = 200 * time.Millisecond }, withPlugin)
	for _, s := range r.engines {
		s.fail(answer(http.StatusServiceUnavailable, jsonType, `{"error":{"message":"full","code":"full"}}`))
	}
	began := time.Now()
	for range requests {
		r.refused(r.post(whole), http.StatusServiceUnavailable, "full")
	}
	_, total := r.received()
	sweeps := 1 + int(time.Since(began)/(3*time.Second))
	require.LessOrEqual(t, total, sweeps*instances+requests*(r.proxy.cfg.Retries+1))

	r.engines[17].fail(nil)
	r.untilAll(func(e *engine) bool { return !e.live.Full(time.Now()) })
	r.served(r.post(whole))
}

// probed is a source whose pod has a readiness probe.
type probed struct {
	discover.Target
	mu sync.Mutex
}

func (p *probed) Targets(context.Context) ([]discover.Target, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return []discover.Target{p.Target}, nil
}

func TestUnreadyPodIsTheLastResort(t *testing.T) {
	pod := &probed{}
	r := startVLLM(t, 2, func(c *Config) {
		pod.Target = c.Sources[0].Source.(discover.Target)
		c.Sources[0].Source, c.Policy.Routing, c.MoveUnlisted = pod, policy.RoundRobin, true
	}, withPlugin)
	pod.mu.Lock()
	pod.Unready = true
	pod.mu.Unlock()
	r.until(func() bool { return r.get("/instances").Get("#(unready==true)").Exists() })
	require.False(t, r.get("/instances").Get("#(draining==true)").Exists())
	for range 4 {
		r.served(r.post(whole))
		r.do("POST", "/v1/rerank", "{}")
	}
	require.Empty(t, r.engines[0].requests())
	tokenizer := func() string { return r.proxy.fleet.tokenSource(modelNames{"mock"}, false).rank.engine.URL }
	for range 4 {
		require.Equal(t, r.engines[1].URL, tokenizer())
	}
	require.Equal(t, r.engines[1].URL, r.proxy.fleet.byOffer(false)[0][0].URL, "it is asked for the models first")
	r.proxy.fleet.drain(r.engines[1].URL, draining)
	r.served(r.post(whole))
	require.Equal(t, r.engines[0].URL, tokenizer())
}

func TestModelInfoInventsNothing(t *testing.T) {
	r := startVLLM(t, 1, nil, withPlugin)
	s := r.engines[0]
	info := func(more string) string { return fmt.Sprintf(`{"served_model_name":"mock","dp_size":1%s}`, more) }
	require.JSONEq(t, info(""), r.do("GET", "/model_info", "").text)
	s.vllm.listed.Store(`"id":"mock","root":"org/real"`)
	require.JSONEq(t, info(`,"model_path":"org/real"`), r.do("GET", "/model_info", "").text)
	s.serve("/v1/models", `{"data":[{"id":"mock","root":"mock","owned_by":"sglang"}]}`)
	s.serve("/model_info", `{"model_path":"org/other","is_generation":false}`)
	s.serve("/server_info", `{"api_key":"secret"}`)
	require.JSONEq(t, info(`,"model_path":"org/other","is_generation":false`), r.do("GET", "/server_info", "").text)
}
