package proxy

import (
	"fmt"
	"io"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/recovery"
	"github.com/serry-project/serry/internal/testing/long"
)

const faultedBody = `{"error":{"message":"The engine has faulted and cannot accept new requests.","code":503}}`

// tolerant makes an instance a rank of a fault-tolerant group, and sets the members of its status.
func (s *server) tolerant(rank int, members string) {
	s.serve(recovery.StatusPath, fmt.Sprintf(`{"engines":[{"id":%d,%s}]}`, rank, members))
}

// startTolerant returns healthy ranks. A health check learns of the route when an instance returns, so each is down for a moment.
func startTolerant(t *testing.T, instances int, change func(*Config), rankOf func(i int) int) *vllmRig {
	r := startVLLM(t, instances, change, withPlugin)
	for i, s := range r.engines {
		s.tolerant(rankOf(i), `"status":"healthy"`)
		s.vllm.sick.Store(true)
	}
	r.until(func() bool { return len(r.proxy.fleet.healthy()) == 0 })
	for _, s := range r.engines {
		s.vllm.sick.Store(false)
	}
	r.until(func() bool { return len(r.proxy.fleet.healthy()) == instances })
	return r
}

func sameRank(i int) int { return i }

func (r *vllmRig) untilPaused(ranks int) {
	r.until(func() bool { return len(r.get("/instances").Get("#(paused==true)#").Array()) == ranks })
}

func TestRequestsWaitForAPausedGroup(t *testing.T) {
	r := startTolerant(t, 4, func(c *Config) { c.Retries = 1 }, sameRank)
	for i, s := range r.engines { // the fault reaches each rank while it has a request
		s.fail(func(w http.ResponseWriter, request *http.Request) {
			s.tolerant(i, `"status":"unhealthy"`)
			if i%2 == 0 {
				answer(503, "application/json", faultedBody)(w, request)
			} else {
				answer(503, "application/json", `{"error":{"code":"request_aborted"}}`)(w, request)
			}
		})
	}
	replies := make(chan reply, 2)
	go func() { replies <- r.post(whole) }()
	r.untilPaused(4)
	path, body := streamRequest(true, "")
	go func() { replies <- r.do("POST", path, body) }()
	require.Equal(t, "ready", r.get("/readyz").Get("status").Str, "a load balancer must go on sending requests")
	require.Contains(t, r.get("/metrics").Raw, fmt.Sprintf(`serry_proxy_instance_paused{engine=%q,role="plain"} 1`, r.engines[0].URL))
	require.Empty(t, replies)
	for i, s := range r.engines {
		s.fail(nil)
		s.tolerant(i, `"status":"healthy"`)
	}
	r.until(func() bool { return len(replies) == 2 })
	for range 2 {
		got := <-replies
		require.Equal(t, 200, got.StatusCode)
		require.NotContains(t, got.text, "error")
	}
}

func TestRequestThatFaultsItsGroupIsGivenUp(t *testing.T) {
	r := startTolerant(t, 1, func(c *Config) { c.CrashWindow = patience }, sameRank)
	s := r.engines[0]
	s.fail(func(w http.ResponseWriter, request *http.Request) {
		s.tolerant(0, `"status":"unhealthy"`)
		r.untilPaused(1)
		answer(503, "application/json", `{"error":{"code":"request_aborted"}}`)(w, request)
		s.tolerant(0, `"status":"healthy"`)
	})
	got := r.post(whole)
	r.refused(got, http.StatusServiceUnavailable, "last_instance")
	require.Equal(t, "false", got.Header.Get("X-Should-Retry"))
	require.Len(t, s.requests(), 2)
}

func TestDeadEngineGetsNoRequests(t *testing.T) {
	r := startTolerant(t, 1, nil, sameRank)
	r.engines[0].tolerant(0, `"status":"dead"`)
	r.until(func() bool { return r.get("/instances").Get("0.problem").Str == errEngine.Error() })
	require.Equal(t, 503, r.post(whole).StatusCode)
}

// obeying makes ranks answer the question for the removed ranks, and take any other instruction. It returns those that each has got.
func obeying(r *vllmRig, rankOf func(i int) int) func(i int) []string {
	var mu sync.Mutex
	got := map[int][]string{}
	for i, s := range r.engines {
		s.fail(func(w http.ResponseWriter, request *http.Request) {
			text, _ := io.ReadAll(request.Body)
			body := gjson.ParseBytes(text)
			id, removed := `"status":"unhealthy","last_ft_request_id":`+body.Get("request_id").Raw, body.Get("params.removed_dp_ranks").Raw
			w.WriteHeader(http.StatusAccepted)
			if removed == "[]" {
				s.tolerant(rankOf(i), id+`,"ft_state":"failed","ft_error":"Invalid removed_dp_ranks [] (dead_dp_ranks=[])"`)
				return
			}
			s.tolerant(rankOf(i), either(body.Get("instruction").Str == recovery.Pause, `"status":"unhealthy"`, id+`,"ft_state":"recovering"`))
			mu.Lock()
			defer mu.Unlock()
			got[i] = append(got[i], body.Get("instruction").Str+removed)
		})
	}
	return func(i int) []string {
		mu.Lock()
		defer mu.Unlock()
		return got[i]
	}
}

func TestOnlyTheFaultedGroupIsRecovered(t *testing.T) {
	long.Slow(t)
	rankOf := func(i int) int { return i % 3 }
	r := startTolerant(t, 6, func(c *Config) {
		c.Recover, c.RecoveryTimeout = true, time.Hour
		for i := range c.Sources {
			target := c.Sources[i].Source.(discover.Target)
			target.Group = fmt.Sprint(i / 3)
			c.Sources[i].Source = target
		}
	}, rankOf)
	got := obeying(r, rankOf)
	r.engines[0].vllm.sick.Store(true)
	r.engines[1].tolerant(1, `"status":"unhealthy"`)
	r.until(func() bool { return len(got(2)) > 0 && got(2)[len(got(2))-1] == "scale_down[0]" })
	require.Equal(t, []string{"pause", "scale_down[0]"}, []string{got(2)[0], got(1)[0]})
	require.Empty(t, append(append(got(3), got(4)...), got(5)...))
}
