package proxy

import (
	"cmp"
	"slices"

	"github.com/serry-project/serry/internal/proxy/liveness"
	"github.com/serry-project/serry/internal/proxy/policy"
)

// InstanceStatus is a row of /instances, and the source of the gauges.
type InstanceStatus struct {
	Instance     string      `json:"instance"`
	URL          string      `json:"url"`
	Role         policy.Role `json:"role"`
	Models       []string    `json:"models,omitempty"` // the model's names, followed by its adapters
	Adapters     []string    `json:"adapters"`
	State        string      `json:"state"`
	Ready        bool        `json:"ready"`
	Draining     bool        `json:"draining"`
	Moving       bool        `json:"moving"` // its streams move to other instances
	Hung         bool        `json:"hung"`
	Paused       bool        `json:"paused"`
	Unready      bool        `json:"unready,omitempty"` // its pod fails its readiness probe
	Suspect      bool        `json:"suspect"`
	Problem      string      `json:"problem,omitempty"`
	Requests     int         `json:"requests"` // in flight, on all ranks of the engine
	Queued       int         `json:"queued"`
	Decoding     int         `json:"decoding"`
	ReportsLoad  bool        `json:"reports_load"`
	Plugin       bool        `json:"plugin"` // it has serry-vllm or serry-sglang, so it can continue any stream
	Router       bool        `json:"router,omitempty"`
	Peers        int         `json:"peers"`                 // the ready instances that seem fit to continue its streams
	Unprotected  string      `json:"unprotected,omitempty"` // why its streams would not all survive it
	Store        string      `json:"store,omitempty"`       // equal on instances that can load each other's KV blocks
	FeaturesOff  []string    `json:"features_off,omitempty"`
	Weights      string      `json:"weights,omitempty"` // equal on a prefiller and a decoder that may be paired
	Others       int         `json:"other_requests"`
	Backlog      float64     `json:"backlog_s"`
	CachedTokens int         `json:"cached_tokens"`
	Events       bool        `json:"events"`
	Unconfirmed  float64     `json:"unconfirmed_prompts_ratio"`
	PrefillError float64     `json:"prefill_model_error"`
	StepError    float64     `json:"decode_model_error"`
}

func (f *fleet) status() []InstanceStatus {
	f.mu.Lock()
	defer f.mu.Unlock()
	all := []InstanceStatus{}
	for _, e := range f.engines {
		s := InstanceStatus{Instance: e.URL, URL: e.URL, Role: e.role, Ready: e.ready(), Draining: e.offer.Leaving, Requests: e.requests}
		s.Models, s.ReportsLoad, s.Plugin = slices.Concat(e.offer.Models, e.offer.Adapters), e.reports, e.replays
		s.Adapters = append([]string{}, e.offer.Adapters...)
		state := e.live.State()
		s.State, s.Hung, s.Paused = state.String(), state == liveness.Hung, state == liveness.Paused
		s.Moving, s.Store, s.FeaturesOff = e.moving.Load(), e.store, e.featuresOff
		s.Unready = e.live.Unready
		s.Peers, s.Unprotected = f.protection(e)
		if f.cfg.Router {
			s.Router, s.Plugin = true, s.Unprotected == ""
		}
		if e.problem != nil {
			s.Problem = e.problem.Error()
		} else if e.refusesKey && f.cfg.usesOwnKey(nil) {
			s.Problem = errKeyRefused.Error()
		}
		if len(e.ranks) == 0 {
			all = append(all, s)
		}
		for _, r := range e.ranks {
			in := r.instance
			s.Instance, s.Suspect, s.Queued, s.Decoding, s.Backlog = in.Name, in.Suspect, in.Queued(), in.Decoding(), in.Backlog(f.now())
			s.CachedTokens, s.Events = in.Index.Len()*f.cfg.Policy.Block, in.Index.Fed()
			s.Unconfirmed, s.Others, s.Weights = in.Index.Unconfirmed(f.now()), in.Others(), in.Weights
			s.PrefillError, s.StepError = in.PrefillModel.Error(), in.StepModel.Error()
			all = append(all, s)
		}
	}
	slices.SortStableFunc(all, func(a, b InstanceStatus) int {
		return cmp.Or(cmp.Compare(b.Role, a.Role), cmp.Compare(a.Instance, b.Instance))
	})
	return all
}
