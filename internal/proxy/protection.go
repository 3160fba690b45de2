package proxy

import (
	"slices"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/proxy/policy"
)

// unrecordedTime is how long a router counts as unprotected after a stream that no plugin has recorded.
const unrecordedTime = time.Minute

// protection returns how many instances seem fit to continue an engine's streams, and why those might be lost. The
// plugins make further checks for each stream. The caller holds the lock.
func (f *fleet) protection(e *engine) (peers int, lack string) {
	switch {
	case e.role == policy.Prefill || e.live.State().Down():
		return 0, ""
	case f.cfg.Retries == 0:
		return 0, string(noRetries)
	case f.cfg.Router:
		recent := time.Since(e.unrecorded.get()) < unrecordedTime
		return 0, either(recent, "an engine lacks the plugin, or the router drops its headers or comments", "")
	case !e.replays:
		return 0, "it lacks the plugin serry-streams"
	case e.role == policy.Decode && !slices.ContainsFunc(f.engines, e.pairsWith):
		return 0, "no prefiller with its version of the weights is ready"
	}
	var reasons []string
	var others []*engine
	peers = max(e.inner-1, 0)
	for _, other := range f.engines {
		switch {
		case other == e || other.role != e.role:
		case !other.answers():
			reasons = append(reasons, "down or drained")
		case e.failsWith(other):
			reasons = append(reasons, "in its group")
		case !other.replays:
			reasons = append(reasons, "without the plugin")
		case !f.sameModel(e, other):
			reasons = append(reasons, "of another engine, model or checkpoint")
		default:
			peers, others = peers+1, append(others, other)
		}
	}
	if lone := loneAdapters(e, others); len(others) == peers && peers > 0 && lone != nil {
		return peers, "no other instance has its adapter " + strings.Join(lone, ", or ")
	}
	slices.Sort(reasons)
	lack = "the other instances are " + strings.Join(slices.Compact(reasons), ", or ")
	return peers, either(peers > 0, "", either(reasons == nil, "there is no other instance", lack))
}

// loneAdapters returns the adapters of an engine that none of the others lists.
func loneAdapters(e *engine, others []*engine) (lone []string) {
	for _, name := range e.offer.Adapters {
		if !slices.ContainsFunc(others, func(other *engine) bool { return other.offer.Lists(name) }) {
			lone = append(lone, name)
		}
	}
	return lone
}

func agree(x, y string) bool { return x == y || x == "" || y == "" }

// pairsWith reports whether an engine can prefill for this decoder.
func (e *engine) pairsWith(other *engine) bool {
	usable := other.role == policy.Prefill && other.answers()
	return usable && min(len(e.ranks), len(other.ranks)) > 0 && agree(e.ranks[0].instance.Weights, other.ranks[0].instance.Weights)
}

// failsWith reports whether an engine's death leaves nothing of another one that could take its streams.
func (e *engine) failsWith(other *engine) bool {
	if e == other {
		return e.inner < 2
	}
	return e.live.Group == other.live.Group && !e.faultTolerant
}

// sameModel compares what is known of the models of two engines.
func (f *fleet) sameModel(a, b *engine) bool {
	configA, weightsA, _ := strings.Cut(a.model, " ")
	configB, weightsB, _ := strings.Cut(b.model, " ")
	named := agree(a.offer.Model(), b.offer.Model()) || b.offer.Lists(a.offer.Model())
	alike := agree(configA, configB) && (f.cfg.AnyWeights || agree(weightsA, weightsB))
	return named && alike && a.sglang.Load() == b.sglang.Load()
}

// countUnprotected counts a stream that has ended with f, if no instance could have continued it.
func (c *call) countUnprotected(f *failure) {
	if f != nil && f.culprit != nil {
		c.metrics.continued.WithLabelValues(streamRefused).Inc()
		if c.api.generates() && !c.origin.plugin {
			f.message += "; this stream cannot be continued because " + string(noPlugin)
		}
		c.proxy.cfg.Log.Warn("stream refused", "request", c.id, "error", f.Error())
	}
	obstacle := noPlugin
	if c.stream != nil {
		obstacle = c.stream.Obstacle()
	}
	switch {
	case obstacle == noPluginBehind, c.proxy.cfg.Router && obstacle == "" && c.stream.Tokens() == 0:
		c.metrics.unprotected.WithLabelValues("no_plugin").Inc()
		router := c.origin.engine
		if time.Since(router.unrecorded.get()) > unrecordedTime {
			c.proxy.cfg.Log.Warn("streams cannot be continued: "+string(noPluginBehind), "url", router.URL, "route", c.api.path)
		}
		router.unrecorded.set(time.Now())
	case obstacle != "":
		c.metrics.unprotected.WithLabelValues(either(c.origin.plugin, "request", "no_plugin")).Inc()
	}
}
