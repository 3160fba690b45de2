// Package load reads what vLLM and SGLang report about their data-parallel ranks and the requests on each. It has no I/O.
package load

import (
	"bytes"
	"cmp"
	"slices"
	"strconv"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"github.com/tidwall/gjson"
)

// Limits on the numbers in a report. Higher rank numbers are ignored, and higher request counts are capped.
const (
	MaxRanks    = 1024
	maxRequests = 1 << 20
)

// Rank is the load of one data-parallel rank, from all its clients.
type Rank struct {
	Number           int // its number in the whole deployment, of which a server may have only some ranks
	Running, Waiting int
	Deferred         int // those of the waiting requests that lack something other than room, such as KV blocks
}

// ranks sums reports by rank.
type ranks []Rank

func (all *ranks) add(number int, running, waiting, deferred float64) {
	if number < 0 || number >= MaxRanks {
		return
	}
	i, found := slices.BinarySearchFunc(*all, number, func(r Rank, n int) int { return cmp.Compare(r.Number, n) })
	if !found {
		*all = slices.Insert(*all, i, Rank{Number: number})
	}
	r := &(*all)[i]
	r.Running, r.Waiting, r.Deferred = plus(r.Running, running), plus(r.Waiting, waiting), plus(r.Deferred, deferred)
}

func plus(sum int, requests float64) int {
	if requests > 0 {
		return int(min(float64(sum)+requests, maxRequests))
	}
	return sum
}

const (
	vllmRunning = "vllm:num_requests_running"
	vllmWaiting = "vllm:num_requests_waiting"
	vllmReasons = "vllm:num_requests_waiting_by_reason"
)

// VLLM returns the load of each rank in vLLM's /metrics, sorted by rank. It returns none if vLLM runs with --disable-log-stats.
func VLLM(metrics []byte) []Rank {
	// Parse only the three gauges. The rest is mostly histograms, and a thousand times as long.
	var wanted []byte
	for line := range bytes.Lines(metrics) {
		name, labels, ok := bytes.Cut(line, []byte("{"))
		total := string(name) == vllmRunning || string(name) == vllmWaiting
		deferred := string(name) == vllmReasons && bytes.Contains(labels, []byte(`reason="deferred"`))
		if ok && total || deferred {
			wanted = append(wanted, line...)
		}
	}
	parser := expfmt.NewTextParser(model.UTF8Validation)
	families, err := parser.TextToMetricFamilies(bytes.NewReader(wanted))
	if err != nil {
		return nil
	}
	var all ranks
	for name, family := range families {
		for _, m := range family.Metric {
			number := 0
			for _, label := range m.Label {
				if label.GetName() == "engine" {
					number, _ = strconv.Atoi(label.GetValue())
				}
			}
			switch value := m.GetUntyped().GetValue(); name {
			case vllmRunning:
				all.add(number, value, 0, 0)
			case vllmWaiting:
				all.add(number, 0, value, 0)
			default:
				all.add(number, 0, 0, value)
			}
		}
	}
	return all
}

// Counters are the totals in vLLM's /metrics that show what its engines have done.
type Counters struct {
	Known  bool    // false with --disable-log-stats
	Work   float64 // grows with every step that gives any request a token
	Used   float64 // the share of the KV cache in use, which also changes with each step of a long prefill
	Aborts float64 // requests that an engine ended early, as at shutdown; excludes those whose clients disconnected
}

// VLLMCounters returns the counters in vLLM's /metrics.
func VLLMCounters(metrics []byte) (c Counters) {
	for line := range bytes.Lines(metrics) {
		name, rest, _ := bytes.Cut(line, []byte("{"))
		work := string(name) == "vllm:generation_tokens_total" || string(name) == "vllm:prompt_tokens_total"
		aborts := string(name) == "vllm:request_success_total" && bytes.Contains(rest, []byte(`finished_reason="abort"`))
		used := string(name) == "vllm:kv_cache_usage_perc"
		if !work && !aborts && !used {
			continue
		}
		value, err := strconv.ParseFloat(string(bytes.TrimSpace(rest[bytes.LastIndexByte(rest, '}')+1:])), 64)
		switch {
		case err != nil || !(0 <= value && value < 1<<62):
		case work:
			c.Known, c.Work = true, c.Work+value
		case used:
			c.Used += value
		default:
			c.Aborts += value
		}
	}
	return c
}

// SGLang returns the load of each rank in SGLang's /v1/loads, sorted by rank. A rank that has not reported yet is missing.
func SGLang(loads []byte) []Rank {
	var all ranks
	if list := gjson.GetBytes(loads, "loads"); list.IsArray() {
		for _, r := range list.ForEach {
			running, waiting := r.Get("num_running_reqs").Num, r.Get("num_waiting_reqs").Num
			all.add(int(r.Get("dp_rank").Int()), running, waiting, r.Get("disaggregation.decode_transfer_queue_reqs").Num)
		}
	}
	return all
}

// SGLangUsed returns the tokens that running requests hold, in SGLang's /v1/loads. That changes as the engine steps.
func SGLangUsed(loads []byte) (tokens int64, known bool) {
	for _, r := range gjson.GetBytes(loads, "loads.#.num_used_tokens").Array() {
		tokens, known = tokens+r.Int(), true
	}
	return tokens, known
}

// SGLangRanks returns the number of ranks in SGLang's /server_info.
func SGLangRanks(info []byte) int {
	sizes := gjson.GetManyBytes(info, "dp_size", "attn_dp_size", "kv_events.dp_size")
	return int(min(max(sizes[0].Int(), sizes[1].Int(), sizes[2].Int(), 1), MaxRanks))
}
