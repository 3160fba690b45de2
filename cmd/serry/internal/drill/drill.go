package drill

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"

	"github.com/serry-project/serry/internal/proxy"
	"github.com/serry-project/serry/internal/proxy/policy"
)

// maxRounds limits the search for a router's engines.
const maxRounds = 16

// Result says whether one instance's streams survive it.
type Result struct {
	Instance string   `json:"instance"`
	OK       bool     `json:"ok"`
	Problem  string   `json:"problem,omitempty"`
	Advice   string   `json:"advice,omitempty"`
	Remark   string   `json:"remark,omitempty"`
	Streams  []Stream `json:"streams,omitempty"`
}

// Report is the outcome of a drill.
type Report struct {
	OK        bool     `json:"ok"`
	Instances []Result `json:"instances"`
}

// Run drills each instance that holds streams, one at a time. It calls progress before each round.
func (c *Client) Run(ctx context.Context, progress func(instance string)) (Report, error) {
	rows, err := c.Instances(ctx)
	if err != nil {
		return Report{}, err
	}
	var results []Result
	for _, row := range rows {
		if row.Role != policy.Prefill && !row.Draining {
			results = append(results, c.drill(ctx, row, progress)...)
		}
	}
	if results == nil {
		results = []Result{{Instance: c.URL, Problem: "the proxy has no instance that takes streams", Advice: "look at its log"}}
	}
	return Report{!slices.ContainsFunc(results, func(r Result) bool { return !r.OK }), results}, ctx.Err()
}

const checkService = "make an ordinary chat work first; the proxy's log says why it fails"

// adviseService returns what to do about a request that has failed without a cut.
func adviseService(problem string) string {
	if lower := strings.ToLower(problem); strings.Contains(lower, "401") || strings.Contains(lower, "api key") {
		return "set OPENAI_API_KEY to a client's key, and give the proxy the engines' key with --engine-key-file and --private-engine-key"
	}
	return checkService
}

// drill returns one result for an instance. For a router, it returns one for each engine that the router has chosen.
func (c *Client) drill(ctx context.Context, row proxy.InstanceStatus, progress func(string)) (results []Result) {
	if !row.Ready {
		return []Result{{Instance: row.URL, Problem: "it is " + row.State + ": " + row.Problem, Advice: "wait for it if it is starting or paused, and otherwise restart it"}}
	}
	models, err := c.models(ctx, row)
	if err != nil {
		return []Result{{Instance: row.URL, Problem: err.Error(), Advice: adviseService(err.Error())}}
	}
	for _, model := range models {
		first := len(results)
		for round, last := 0, 0; round <= min(last, maxRounds-1); round++ {
			progress(row.URL)
			for _, s := range c.round(ctx, row, model) {
				name := row.URL
				if results != nil && s.From == "" && s.Error == "" { // the request was rejected
					name = results[len(results)-1].Instance
				} else if row.Router {
					name = cmp.Or(s.From, name)
				}
				i := first + slices.IndexFunc(results[first:], func(r Result) bool { return r.Instance == name })
				if i < first {
					i, results = len(results), append(results, Result{Instance: name})
				}
				if row.Router && results[i].Streams == nil { // there may be more engines
					last = round + 3
				}
				results[i].Streams = append(results[i].Streams, s)
			}
		}
		for i := first; i < len(results); i++ {
			results[i].judge(row, results[first:])
		}
	}
	return results
}

// round sends a stream of each kind. They run at once, because a router may spread only a load.
func (c *Client) round(ctx context.Context, row proxy.InstanceStatus, model string) []Stream {
	streams := make([]Stream, len(kinds))
	var running sync.WaitGroup
	for i, kind := range kinds {
		running.Go(func() { streams[i] = c.stream(ctx, row.URL, kind, model) })
	}
	running.Wait()
	return streams
}

// judge sets a result's verdict from its streams. all has the results of the same row and model.
func (r *Result) judge(row proxy.InstanceStatus, all []Result) {
	for _, s := range r.Streams {
		r.Problem, r.Advice = diagnose(s, row)
		if r.Problem != "" {
			return
		}
	}
	cut := slices.IndexFunc(r.Streams, func(s Stream) bool { return s.Cut })
	if cut < 0 {
		r.Problem, r.Advice = "no answer had enough events to be cut", "lower the engine's stream interval for the drill"
		return
	}
	differs := func(other Result) bool { return other.Streams[0].Model != r.Streams[cut].Model }
	if row.FeaturesOff != nil {
		r.Remark = "these features of its plugin are off: " + strings.Join(row.FeaturesOff, ", ")
	}
	refused := slices.IndexFunc(r.Streams, func(s Stream) bool { return s.Refusals != nil })
	switch {
	case !row.Router || slices.ContainsFunc(r.Streams, func(s Stream) bool { return s.Cut && s.To != s.From }):
	case r.Instance == row.URL:
		r.Remark = "the engines do not tell their names, so a stream may have returned to its first one"
	case refused >= 0:
		r.Problem, r.Advice = explainRefusals(r.Streams[refused])
	case slices.ContainsFunc(all, differs):
		r.Problem = "the router keeps a stream on one engine, and some engines have other weights or lack the plugin"
		r.Advice = "give all engines the same weights and the plugin, or let the router choose by round robin"
	case len(all) > 1:
		r.Remark = "the router chose this engine again each time; the others have the same weights"
	default:
		r.Problem, r.Advice = "the router has chosen no other engine", addPeer+", and let the router spread one client's requests"
	}
	r.OK = r.Problem == ""
}

const addPeer = "keep a second instance or decoder ready, with the plugin, the same weights and the same flags"

// diagnose says why a stream has not survived, and what to do.
func diagnose(s Stream, row proxy.InstanceStatus) (problem, advice string) {
	const install = "install serry-vllm or serry-sglang in the engine's Python, and restart it"
	const swap = "upgrade the router, or put it in front of the proxy"
	switch {
	case s.From == "" && s.Error == "":
	case !s.Cut && s.Error != "" && strings.Contains(row.Unprotected, "prefiller"):
		return row.Unprotected, "start a prefiller, or give both sides the same version"
	case !s.Cut && s.Error != "":
		return "the " + s.Kind + " request has failed before the cut: " + s.Error, adviseService(s.Error)
	case !s.Plugin && row.Router:
		return "an engine lacks the plugin, or the router drops its headers", install + "; if all have it, " + swap
	case !s.Plugin:
		return "it lacks the plugin", install
	case s.Error == string(proxy.RecordDropped):
		return s.Error, swap
	case row.Router && s.Cut && !s.Recorded:
		return "no report of tokens has arrived: " + cmp.Or(s.Error, "the router drops the comments of streams"), swap
	case s.Invalid != "":
		return "after the cut, " + s.Invalid, "check that all instances have the same parsers, and report this as a bug"
	case s.Error == "":
	case s.Refusals != nil:
		return explainRefusals(s)
	case strings.Contains(s.Error, "--retries"):
		return s.Error, "start the proxy without that flag"
	case row.Unprotected != "":
		return row.Unprotected, addPeer
	default:
		return "the " + s.Kind + " stream was lost: " + s.Error, "look at the logs of the proxy and of the instance"
	}
	return "", ""
}

func explainRefusals(s Stream) (problem, advice string) {
	return "no other instance has taken its " + s.Kind + " stream (" + strings.Join(s.Refusals, "; ") + ")", addPeer
}
