package proxy

import (
	"bytes"
	"context"
	"errors"
	"time"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/load"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/recovery"
)

// surveyChecks is the number of health checks after which an engine is asked for its models again. An engine that reported no load is also
// asked for that again then.
const surveyChecks = 10

// survey is what the health checks of one engine learn besides its health. Only their goroutine uses it.
type survey struct {
	checks  int
	noLoad  bool        // the engine gave no load when it was last asked
	numbers []int       // the numbers of the engine's data-parallel ranks; nil while they are unknown
	load    []load.Rank // the load from the latest check; nil if the engine reported none
	own     []int       // the proxy's requests on each rank just before that report

	faultPath        string          // the path of vLLM's fault tolerance status; empty if none is known
	noFaultTolerance bool            // the engine is known to have no fault tolerance
	fault            recovery.Status // the latest fault tolerance status
}

// update queries an engine that has passed a health check. fresh is true if another server may have taken over its address, in which case
// the earlier results are discarded.
func (s *survey) update(ctx context.Context, f *fleet, e *engine, fresh bool) {
	if fresh {
		*s = survey{}
	}
	due := s.checks%surveyChecks == 0
	s.checks++
	if due || e.keys.unsettled(f.cfg.engineKeys()) {
		f.readModels(ctx, e)
	}
	sglang := f.isSGLang(e)
	if e.takesProbes && (s.faultPath != "" || due && !s.noFaultTolerance) { // no lock is needed: only this goroutine writes takesProbes
		s.readFault(ctx, f, e)
	}
	// /server_info waits for SGLang's scheduler, so it is requested only until it has answered.
	if sglang && (fresh || due && s.numbers == nil) {
		if info, err := f.get(ctx, e, "/server_info"); err == nil {
			s.numbers = upTo(load.SGLangRanks(info))
			f.noteFrontEnd(e, bytes.Contains(info, []byte(`"rust_mm_transport"`)), "its streams end with it")
		}
	}
	if !due && s.noLoad {
		return
	}
	defer func() { s.noLoad = s.load == nil }()
	s.own = f.ownRequests(e)
	if sglang {
		s.load = load.SGLang(f.readLoads(ctx, e))
		if n := len(s.load); n > 0 && s.load[n-1].Number >= len(s.numbers) {
			s.numbers = upTo(s.load[n-1].Number + 1)
		}
		return
	}
	requested := time.Now()
	body, _ := f.get(ctx, e, "/metrics")
	f.recordCounters(e, requested, body)
	s.load = load.VLLM(body)
	if s.load != nil {
		s.numbers = make([]int, len(s.load))
		for i, r := range s.load {
			s.numbers[i] = r.Number
		}
	}
}

// readLoads returns SGLang's /v1/loads, and notes whether that shows progress.
func (f *fleet) readLoads(ctx context.Context, e *engine) []byte {
	body, _ := f.get(ctx, e, "/v1/loads?include=core,disagg")
	used, known := load.SGLangUsed(body)
	if known && e.usedTokens.Swap(used) != used {
		e.progressed.set(time.Now())
	}
	return body
}

func (f *fleet) isSGLang(e *engine) bool { return f.cfg.Protocol == SGLang || e.sglang.Load() }

func (f *fleet) ownRequests(e *engine) []int {
	f.mu.Lock()
	defer f.mu.Unlock()
	own := make([]int, len(e.ranks))
	for i, r := range e.ranks {
		own[i] = r.instance.Own()
	}
	return own
}

// reportLoad tells the scheduler an engine's load. Without a report, only the proxy's own requests count. The caller holds the lock.
func (f *fleet) reportLoad(e *engine, s *survey) {
	e.reports = s.load != nil
	for i, r := range e.ranks {
		running, waiting, own := 0, 0, r.instance.Own()
		for _, l := range s.load {
			if l.Number == r.number || r.siblings == 1 {
				running, waiting = running+l.Running, waiting+l.Waiting
			}
		}
		if i < len(s.own) {
			own = max(own, s.own[i])
		}
		f.scheduler.Report(f.now(), r.instance, running, waiting, own)
	}
}

// rustVLLM is the owner of the models that vLLM's Rust front end lists.
const rustVLLM = "vllm-frontend-rs"

// noteFrontEnd warns once of what an engine lacks with a front end in Rust. Only the goroutine of its health checks calls it.
func (f *fleet) noteFrontEnd(e *engine, rust bool, loss string) {
	if rust && !e.rust {
		f.cfg.Log.Warn("an instance has a Rust front end, which loads no plugin: "+loss+", and its pauses and weights are unknown", "url", e.URL)
	}
	e.rust = rust
}

// readModels learns an engine's models and adapters, and whether it is SGLang or vLLM.
func (f *fleet) readModels(ctx context.Context, e *engine) {
	body, err := f.getModels(ctx, e)
	owner := gjson.GetBytes(body, "data.0.owned_by").Str
	vllm := owner == "vllm" || owner == rustVLLM
	if vllm {
		f.noteFrontEnd(e, owner == rustVLLM, "only plain completions survive it")
	}
	decodes := e.role == policy.Plain || e.role == policy.Decode && f.cfg.Protocol != SGLang
	if err != nil && f.cfg.Protocol != SGLang { // the list may need a key that only clients have; vLLM's /version does not
		version, _ := f.getWithoutKey(ctx, e.URL+"/version")
		vllm = gjson.GetBytes(version, "version").Type == gjson.String
	}
	var models, adapters []string
	for _, model := range gjson.GetBytes(body, "data").ForEach {
		if id := model.Get("id").Str; model.Get("parent").Type == gjson.String {
			adapters = append(adapters, id)
		} else {
			models = append(models, id)
		}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if err == nil || errors.Is(err, errKey) {
		f.noteKey(e, err)
	}
	if err == nil {
		e.offer.Models, e.offer.Adapters = models, adapters
		e.maxLength = int(gjson.GetBytes(body, "data.0.max_model_len").Int())
		e.sglang.Store(owner == "sglang")
	}
	if err == nil || vllm {
		e.vllm, e.takesProbes = vllm && decodes, vllm
	}
}
