package drill

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync"

	"github.com/serry-project/serry/internal/proxy"
	"github.com/serry-project/serry/internal/proxy/policy"
)

// maxRounds limits the search for a router's engines.
const maxRounds = 16

// Result says whether the answers of one model or adapter survive one instance.
type Result struct {
	Instance string   `json:"instance"`
	Model    string   `json:"model,omitempty"`
	OK       bool     `json:"ok"`
	Skipped  bool     `json:"skipped,omitempty"` // it generates nothing, so it is neither protected nor at fault
	Problem  string   `json:"problem,omitempty"`
	Advice   string   `json:"advice,omitempty"`
	Remark   string   `json:"remark,omitempty"`
	Streams  []Stream `json:"streams,omitempty"`
}

// Report is the outcome of a drill.
type Report struct {
	OK        bool     `json:"ok"`
	Routes    []string `json:"routes"`
	Remark    string   `json:"remark,omitempty"` // what the drill has left out
	Instances []Result `json:"instances"`
}

// Run drills each instance that holds streams, one at a time. It calls progress before each round.
func (c *Client) Run(ctx context.Context, progress func(instance string)) (Report, error) {
	rows, err := c.Instances(ctx)
	if err != nil {
		return Report{}, err
	}
	r := Report{Routes: routes}
	if c.Routes != nil {
		r.Routes, r.Remark = c.Routes, "--routes has limited the drill to "+strings.Join(c.Routes, ", ")
	}
	if len(rows) > 0 && isOld(rows[0]) {
		if !slices.Contains(r.Routes, chats) {
			return Report{}, errors.New(oldProxy)
		}
		r.Routes, r.Remark = []string{chats}, oldProxy
	}
	for _, row := range rows {
		if row.Role != policy.Prefill && !row.Draining {
			r.Instances = append(r.Instances, c.drill(ctx, row, r.Routes, progress)...)
		}
	}
	if r.Instances == nil {
		r.Instances = []Result{{Instance: c.URL, Problem: "the proxy has no instance that takes streams", Advice: "look at its log"}}
	}
	tested := slices.ContainsFunc(r.Instances, func(r Result) bool { return !r.Skipped })
	if !tested {
		r.Remark = "nothing was tested, because no instance generates on " + strings.Join(r.Routes, ", ")
	}
	r.OK = tested && !slices.ContainsFunc(r.Instances, Result.failed)
	return r, ctx.Err()
}

const oldProxy = "the proxy is of release 0.4.0, which drills only streamed chats and no adapters; upgrade it"

func isOld(row proxy.InstanceStatus) bool { return row.Adapters == nil }

func (r Result) failed() bool { return !r.OK && !r.Skipped }

// drill returns one result for each model of an instance. Behind a router, each engine that was chosen has its own.
func (c *Client) drill(ctx context.Context, row proxy.InstanceStatus, paths []string, progress func(string)) (results []Result) {
	if !row.Ready {
		return []Result{{Instance: row.URL, Problem: "it is " + row.State + ": " + row.Problem, Advice: "wait for it if it is starting or paused, and otherwise restart it"}}
	}
	models, err := c.models(ctx, row)
	if err != nil {
		return []Result{{Instance: row.URL, Problem: err.Error(), Advice: adviseService(err.Error())}}
	}
	for _, m := range models {
		found := c.drillModel(ctx, row, m.name, tests(paths, m), progress)
		for i := range found {
			found[i].judge(row, found)
		}
		results = append(results, found...)
	}
	return results
}

// drillModel sends the streams, and then the same requests without streaming. In that order, the proxy knows by then
// what the engines behind a router can do.
func (c *Client) drillModel(ctx context.Context, row proxy.InstanceStatus, model string, asked []Test, progress func(string)) (results []Result) {
	for round, last := 0, 0; round <= min(last, maxRounds-1) && len(asked) > 0; round++ {
		progress(row.URL)
		streams, known := c.round(ctx, row, model, asked), len(results)
		results = assign(results, row, model, streams)
		if row.Router && len(results) > known { // there may be more engines
			last = round + 3
		}
		asked = nil
		for _, s := range streams {
			if !s.Rejected {
				asked = append(asked, s.Test)
			}
		}
	}
	if isOld(row) {
		return results
	}
	for i := range asked {
		asked[i].Whole = true
	}
	return assign(results, row, model, c.round(ctx, row, model, asked))
}

// assign adds each stream to the result of the engine that has begun it.
func assign(results []Result, row proxy.InstanceStatus, model string, streams []Stream) []Result {
	first := slices.IndexFunc(streams, func(s Stream) bool { return s.From != "" })
	for _, s := range streams {
		name := row.URL
		switch unnamed := s.From == "" && s.Error == ""; { // it was rejected, or not recorded
		case !row.Router:
		case unnamed && first >= 0:
			name = streams[first].From
		case unnamed && results != nil:
			name = results[0].Instance
		default:
			name = cmp.Or(s.From, name)
		}
		i := slices.IndexFunc(results, func(r Result) bool { return r.Instance == name })
		if i < 0 {
			i, results = len(results), append(results, Result{Instance: name, Model: model})
		}
		results[i].Streams = append(results[i].Streams, s)
	}
	return results
}

// round sends the requests at once, because a router may spread only a load.
func (c *Client) round(ctx context.Context, row proxy.InstanceStatus, model string, asked []Test) []Stream {
	streams := make([]Stream, len(asked))
	var running sync.WaitGroup
	for i, t := range asked {
		running.Go(func() { streams[i] = c.stream(ctx, row.URL, t, model) })
	}
	running.Wait()
	return streams
}
