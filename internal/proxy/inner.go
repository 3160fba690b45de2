package proxy

import (
	"cmp"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/proxy/liveness"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// An inner proxy is itself an instance behind another, outer proxy, for example inside a pod of fault-tolerant ranks. Only the outer proxy
// survives the loss of that pod, so it must keep the records of the streams. The inner proxy therefore forwards the plugin's protocol, and
// does not retry once it has forwarded any part of such a stream.

// outerMode returns the mode, resume.Record or resume.Replay, that an outer proxy has requested for the call, or "".
func (c *call) outerMode() (mode string, whole bool) {
	mode, whole = strings.CutSuffix(cmp.Or(c.http.Header.Get(resume.Header), c.http.Header.Get(resume.AliasHeader)), resume.WholeSuffix)
	if c.proxy.cfg.Inner && c.request.stream && (mode == resume.Record || mode == resume.Replay) {
		return mode, whole
	}
	return "", false
}

// replaysForOuter reports whether the call continues a stream of an outer proxy.
func (c *call) replaysForOuter() bool { return c.outer == resume.Replay }

// crashesHeader lets nested proxies share one limit on crashes. A request has those so far, and an inner proxy's answer its own.
const crashesHeader = "X-Serry-Crashes"

func crashesIn(h http.Header) int {
	if h[crashesHeader] == nil {
		return 0
	}
	n, _ := strconv.ParseUint(h.Get(crashesHeader), 10, 16)
	return int(n)
}

// tellCrashes puts the call's crashes into a header, except for those that its receiver knows.
func (c *call) tellCrashes(h http.Header, known int) {
	c.proxy.fleet.decide(func(time.Time) {
		if n := c.course.Crashes() - known; n > 0 && c.proxy.cfg.MaxCrashes > 0 {
			h.Set(crashesHeader, strconv.Itoa(n))
		}
	})
}

// learnCrashes adds the crashes that another proxy has put into a header.
func (c *call) learnCrashes(h http.Header) {
	if n := crashesIn(h); n > 0 {
		c.proxy.fleet.decide(func(time.Time) { c.course.Elsewhere += n })
	}
}

// outerCrashes returns the crashes that an outer proxy has counted. That has allowed this attempt, so they stay below the limit.
func (c *call) outerCrashes() int {
	return min(crashesIn(c.http.Header), max(c.proxy.cfg.MaxCrashes-1, 0))
}

// answerCrashes tells an outer proxy of the crashes behind this one.
func (c *call) answerCrashes() {
	if c.proxy.cfg.Inner {
		c.tellCrashes(c.writer.Header(), c.outerCrashes())
	}
}

// decodersHeader tells an outer proxy how many instances are ready, and so can continue each other's streams.
const decodersHeader = "X-Serry-Decoders"

// announcePlugin sets the /health headers that an outer proxy reads. It announces the plugin unless a ready decoder lacks it, and names the
// KV store if all ready decoders have the same one. It reports a pause if only paused instances could serve, and the latest step
// of any ready decoder.
func (p *Proxy) announcePlugin(w http.ResponseWriter) {
	if !p.cfg.Inner {
		return
	}
	p.fleet.mu.Lock()
	defer p.fleet.mu.Unlock()
	decoders := slices.DeleteFunc(slices.Clone(p.fleet.engines), func(e *engine) bool { return !e.ready() || e.role == policy.Prefill })
	if !slices.ContainsFunc(decoders, func(e *engine) bool { return !e.replays }) {
		w.Header().Set(resume.Header, resume.Protocol)
	}
	cannotWrap := func(e *engine) bool { return e.ready() && !e.wrapsAll }
	if !slices.ContainsFunc(p.fleet.engines, cannotWrap) {
		w.Header().Set(resume.WholeHeader, resume.Protocol)
	}
	var silences []time.Duration
	var off []string
	for _, e := range decoders {
		off = append(off, e.featuresOff...)
		if silence, reported := e.live.Silence(); reported {
			silences = append(silences, silence)
		}
	}
	slices.Sort(off)
	w.Header().Set(resume.OffHeader, strings.Join(slices.Compact(off), ","))
	w.Header().Set(decodersHeader, strconv.Itoa(len(decoders)))
	if silences != nil && len(silences) == len(decoders) {
		w.Header().Set(resume.StalledHeader, strconv.FormatFloat(slices.Min(silences).Seconds(), 'f', 1, 64))
	}
	if len(decoders) == 0 && slices.ContainsFunc(p.fleet.engines, (*engine).paused) {
		w.Header().Set(resume.StateHeader, liveness.Paused.String())
	}
	if len(decoders) > 0 && !slices.ContainsFunc(decoders, func(e *engine) bool { return e.store == "" || e.store != decoders[0].store }) {
		w.Header().Set(resume.StoreHeader, decoders[0].store)
	}
}
