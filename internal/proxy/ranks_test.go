package proxy

import (
	"fmt"
	"net/http"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/kvevents"
	"github.com/serry-project/serry/internal/proxy/policy"
)

// vllmMetrics returns the metrics of ranks that begin at some number, and have so many waiting requests.
func vllmMetrics(first int, waiting ...int) (text string) {
	for i, n := range waiting {
		text += fmt.Sprintf("vllm:num_requests_waiting{engine=\"%d\"} %d\n", first+i, n)
	}
	return text
}

func (r *rig) untilInstances(n int64) {
	r.until(func() bool { return r.get("/instances").Get("#").Int() == n })
}

func TestPromptsReturnToTheirRank(t *testing.T) {
	for _, protocol := range []Protocol{NIXL, SGLang} {
		r := start(t, func(c *Config) { c.Protocol = protocol }, P, D)
		for _, e := range r.engines {
			e.serve("/metrics", vllmMetrics(4, 0, 0, 0))
			e.serve("/v1/loads", `{"loads":[{"dp_rank":0},{"dp_rank":2}]}`)
		}
		r.untilInstances(4) // a decoder balances its ranks itself
		used := map[string]bool{}
		for i := range 12 {
			r.served(r.post(document(strconv.Itoa(i % 6))))
			prefills, decode := r.engines[0].requests(), r.engines[1].requests()[i]
			rank := prefills[i].header.Get(rankHeader)
			used[rank] = true
			require.Equal(t, prefills[i%6].header.Get(rankHeader), rank)
			require.Empty(t, decode.header.Get(rankHeader))
			if protocol == SGLang {
				require.Equal(t, []string{rank, rank, rank}, []string{prefills[i].body.Get("routed_dp_rank").Raw,
					decode.body.Get("disagg_prefill_dp_rank").Raw, fmt.Sprint(decode.body.Get("bootstrap_room").Int() % 3)})
			}
		}
		require.Equal(t, map[string]bool{"0": true, "1": true, "2": true}, used)
	}
}

func TestADeadRankIsAvoided(t *testing.T) {
	r := start(t, func(c *Config) { c.Retries = 1 }, policy.Plain)
	e := r.engines[0]
	e.serve("/metrics", vllmMetrics(0, 0, 0))
	r.untilInstances(2)
	e.fail(func(w http.ResponseWriter, request *http.Request) {
		answer(either(request.Header.Get(rankHeader) == "0", 503, 200), jsonType, `{"choices":[{"text":"xxx"}]}`)(w, request)
	})
	for i := range 6 {
		require.Equal(t, e.URL+"#1", r.served(r.post(document(strconv.Itoa(i)))).Get("prefill.instance").Str)
	}
}

func TestEventPortsOfRanks(t *testing.T) {
	e := &engine{Target: discover.Target{Host: "127.0.0.1", Events: 5000, Replay: 6000}}
	require.Equal(t, []kvevents.Publisher{{Address: "127.0.0.1:5001", Replay: "127.0.0.1:6001", Rank: kvevents.AnyRank}},
		(&rank{engine: e, index: 1, number: 1}).publishers())
	require.Equal(t, []kvevents.Publisher{{Address: "127.0.0.1:5001", Replay: "127.0.0.1:6001", Rank: 9}, {Address: "127.0.0.1:5009", Replay: "127.0.0.1:6009", Rank: 9}},
		(&rank{engine: e, index: 1, number: 9}).publishers())
}

func TestTheLoadOfOthersCounts(t *testing.T) {
	r := start(t, nil, P, P, D, D)
	r.served(r.post(document("first")))
	for _, busy := range []int{0, 3} {
		r.engines[busy].serve("/metrics", vllmMetrics(0, 40))
	}
	others := func(n int) func() bool {
		return func() bool { return len(r.get("/instances").Get("#(other_requests==40)#").Array()) == n }
	}
	r.until(others(2))
	for i := range 4 {
		got := r.served(r.post(document(strconv.Itoa(i))))
		require.Equal(t, []string{r.engines[1].URL, r.engines[2].URL}, []string{got.Get("prefill.instance").Str, got.Get("decode.instance").Str})
	}
	r.engines[0].serve("/metrics", "") // a report must not outlive the engine's metrics
	r.until(others(1))
}
