package load

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

const metrics = `# HELP vllm:num_requests_running Number of requests in model execution batches.
# TYPE vllm:num_requests_running gauge
vllm:num_requests_running{engine="5",model_name="a {b} \"c\""} 3.0
vllm:num_requests_running{engine="4",model_name="a {b} \"c\""} 0.0
vllm:num_requests_waiting{engine="4",model_name="a {b} \"c\""} 1e+01
vllm:num_requests_waiting{engine="5",model_name="a {b} \"c\""} NaN
vllm:num_requests_waiting_by_reason{engine="4",model_name="a",reason="capacity"} 7.0
vllm:num_requests_waiting_by_reason{engine="4",model_name="a",reason="deferred"} 3.0
`

const loads = `{"loads": [{"dp_rank": 1, "num_running_reqs": 2, "num_waiting_reqs": 7, "num_used_tokens": 40,
	"disaggregation": {"decode_transfer_queue_reqs": 2}}, {"num_running_reqs": -1, "num_used_tokens": 2}, {"dp_rank": 1e9}]}`

func TestReports(t *testing.T) {
	require.Equal(t, []Rank{{4, 0, 10, 3}, {5, 3, 0, 0}}, VLLM([]byte(metrics)))
	require.Equal(t, []Rank{{0, 0, 0, 0}, {1, 2, 7, 2}}, SGLang([]byte(loads)))
	used, _ := SGLangUsed([]byte(loads))
	require.EqualValues(t, 42, used)
	for _, other := range []string{"", "{}", "<html>", "python_info{a=\"b\"} 1\n", "vllm:num_requests_running{\n"} {
		require.Empty(t, VLLM([]byte(other)))
		require.Empty(t, SGLang([]byte(other)))
		require.Equal(t, 1, SGLangRanks([]byte(other)))
	}
	require.Equal(t, 4, SGLangRanks([]byte(`{"dp_size": 4}`)))
}

const counters = `vllm:prompt_tokens_total{engine="0",model_name="a {b}"} 10.0
vllm:generation_tokens_total{engine="0",model_name="a {b}"} 2e+01
vllm:generation_tokens_total{engine="1",model_name="a {b}"} NaN
vllm:kv_cache_usage_perc{engine="0",model_name="a {b}"} 0.25
vllm:generation_tokens_created{engine="0",model_name="a {b}"} 1.7e+09
vllm:request_success_total{engine="0",finished_reason="stop",model_name="a {b}"} 7.0
vllm:request_success_total{engine="0",finished_reason="abort",model_name="a {b}"} 3.0
`

func TestCounters(t *testing.T) {
	require.Equal(t, Counters{Known: true, Work: 30, Used: 0.25, Aborts: 3}, VLLMCounters([]byte(counters)))
	require.Zero(t, VLLMCounters([]byte(metrics)))
}

func FuzzReports(f *testing.F) {
	f.Add([]byte(metrics))
	f.Add([]byte(loads))
	f.Add([]byte(counters))
	f.Fuzz(func(t *testing.T, text []byte) {
		c := VLLMCounters(text)
		require.True(t, c.Work >= 0 && c.Aborts >= 0)
		for _, all := range [][]Rank{VLLM(text), SGLang(text)} {
			require.True(t, slices.IsSortedFunc(all, func(a, b Rank) int { return a.Number - b.Number }))
			for _, r := range all {
				require.True(t, 0 <= r.Number && r.Number < MaxRanks && min(r.Running, r.Waiting) >= 0 && max(r.Running, r.Waiting) <= maxRequests)
			}
		}
	})
}
