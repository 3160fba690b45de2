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
}

// ranks sums reports by rank.
type ranks []Rank

func (all *ranks) add(number int, running, waiting float64) {
	if number < 0 || number >= MaxRanks {
		return
	}
	i, found := slices.BinarySearchFunc(*all, number, func(r Rank, n int) int { return cmp.Compare(r.Number, n) })
	if !found {
		*all = slices.Insert(*all, i, Rank{Number: number})
	}
	r := &(*all)[i]
	r.Running, r.Waiting = plus(r.Running, running), plus(r.Waiting, waiting)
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
)

// VLLM returns the load of each rank in vLLM's /metrics, sorted by rank. It returns none if vLLM runs with --disable-log-stats.
func VLLM(metrics []byte) []Rank {
	// Parse only the two gauges. The rest is mostly histograms, and a thousand times as long.
	var wanted []byte
	for line := range bytes.Lines(metrics) {
		if name, _, ok := bytes.Cut(line, []byte("{")); ok && (string(name) == vllmRunning || string(name) == vllmWaiting) {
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
			if value := m.GetUntyped().GetValue(); name == vllmRunning {
				all.add(number, value, 0)
			} else {
				all.add(number, 0, value)
			}
		}
	}
	return all
}

// Counters are the totals in vLLM's /metrics that show what its engines have done.
type Counters struct {
	Known  bool    // false with --disable-log-stats
	Work   float64 // grows with every step that gives any request a token
	Aborts float64 // requests that an engine ended early, as at shutdown; excludes those whose clients disconnected
}

// VLLMCounters returns the counters in vLLM's /metrics.
func VLLMCounters(metrics []byte) (c Counters) {
	for line := range bytes.Lines(metrics) {
		name, rest, _ := bytes.Cut(line, []byte("{"))
		work := string(name) == "vllm:generation_tokens_total" || string(name) == "vllm:prompt_tokens_total"
		aborts := string(name) == "vllm:request_success_total" && bytes.Contains(rest, []byte(`finished_reason="abort"`))
		if !work && !aborts {
			continue
		}
		value, err := strconv.ParseFloat(string(bytes.TrimSpace(rest[bytes.LastIndexByte(rest, '}')+1:])), 64)
		switch {
		case err != nil || !(0 <= value && value < 1<<62):
		case work:
			c.Known, c.Work = true, c.Work+value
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
			all.add(int(r.Get("dp_rank").Int()), r.Get("num_running_reqs").Num, r.Get("num_waiting_reqs").Num)
		}
	}
	return all
}

// SGLangRanks returns the number of ranks in SGLang's /server_info.
func SGLangRanks(info []byte) int {
	sizes := gjson.GetManyBytes(info, "dp_size", "attn_dp_size", "kv_events.dp_size")
	return int(min(max(sizes[0].Int(), sizes[1].Int(), sizes[2].Int(), 1), MaxRanks))
}
