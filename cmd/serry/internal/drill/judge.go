package drill

import (
	"cmp"
	"slices"
	"strings"

	"github.com/serry-project/serry/internal/proxy"
)

// judge sets a result's verdict from its streams. all has the results of the same row and model.
func (r *Result) judge(row proxy.InstanceStatus, all []Result) {
	if !slices.ContainsFunc(r.Streams, func(s Stream) bool { return !s.Rejected }) {
		r.Skipped, r.Remark = true, "it generates on none of the routes"
		return
	}
	for _, s := range r.Streams {
		r.Problem, r.Advice = diagnose(s, row)
		if r.Problem != "" && row.Router && s.Route != chats {
			r.Advice += "; if no client uses " + s.Route + ", leave it out of --routes"
		}
		if r.Problem != "" {
			return
		}
	}
	cut := slices.IndexFunc(r.Streams, func(s Stream) bool { return s.Cut })
	if cut < 0 {
		r.Problem, r.Advice = "no answer had enough events to be cut", lowerInterval
		return
	}
	differs := func(other Result) bool {
		return slices.ContainsFunc(other.Streams, func(s Stream) bool { return s.From != "" && s.Model != r.Streams[cut].Model })
	}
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

const lowerInterval = "lower the engine's stream interval for the drill"

const addPeer = "keep a second instance or decoder ready, with the plugin, the same weights and the same flags"

// diagnose says why a stream has not survived, and what to do.
func diagnose(s Stream, row proxy.InstanceStatus) (problem, advice string) {
	const install = "install serry-streams in the engine's Python, and restart it"
	const swap = "upgrade the router, or put it in front of the proxy"
	switch {
	case s.Rejected:
	case s.From == "" && s.Error == "" && s.Whole:
		return "an answer without streaming on " + s.Route + " would start again", "upgrade the plugin in every engine"
	case !s.Cut && s.Error != "" && strings.Contains(row.Unprotected, "prefiller"):
		return row.Unprotected, "start a prefiller, or give both sides the same version"
	case !s.Cut && s.Error != "":
		return "the " + s.Test.String() + " has failed before the cut: " + s.Error, adviseService(s.Error)
	case !s.Plugin && row.Router:
		return "an engine lacks the plugin, or the router drops its headers on " + s.Route, install + "; if all have it, " + swap
	case !s.Plugin:
		return "it lacks the plugin", install
	case s.Error == string(proxy.RecordDropped):
		return s.Route + ": " + s.Error, swap
	case row.Router && s.Cut && !s.Recorded:
		return "no report of tokens has arrived on " + s.Route + ": " + cmp.Or(s.Error, "the router drops the comments of streams"), swap
	case s.Invalid != "":
		return "after the cut, " + s.Invalid, "check that all instances have the same parsers, and report this as a bug"
	case s.Unchecked == tooShort && s.Kind == "text":
		return "no " + s.Test.String() + " had enough events to be cut", lowerInterval + ", or leave the route out of --routes"
	case s.Error == "":
	case s.Refusals != nil:
		return explainRefusals(s)
	case strings.Contains(s.Error, "--retries"):
		return s.Error, "start the proxy without that flag"
	case row.Unprotected != "":
		return row.Unprotected, addPeer
	default:
		return "the " + s.Test.String() + " was lost: " + s.Error, "look at the logs of the proxy and of the instance"
	}
	return "", ""
}

func explainRefusals(s Stream) (problem, advice string) {
	return "no other instance has taken its " + s.Test.String() + " (" + strings.Join(s.Refusals, "; ") + ")", addPeer
}

const checkService = "make an ordinary chat work first; the proxy's log says why it fails"

// adviseService returns what to do about a request that has failed without a cut.
func adviseService(problem string) string {
	if lower := strings.ToLower(problem); strings.Contains(lower, "401") || strings.Contains(lower, "api key") {
		return "set OPENAI_API_KEY to a client's key, and give the proxy the engines' key with --engine-key-file"
	}
	return checkService
}
