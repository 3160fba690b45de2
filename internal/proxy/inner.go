package proxy

import (
	"net/http"
	"slices"

	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// An inner proxy is itself an instance of another proxy, as in a pod of fault-tolerant ranks. Only the outer one outlives that pod, so it
// must keep the records of the streams. The inner one therefore passes the plugin's protocol on, and does not retry once it has
// passed on any part of such a stream.

// outerMode returns what an outer proxy has asked of the plugin for a call, or "".
func (c *call) outerMode() string {
	mode := c.http.Header.Get(resume.Header)
	if c.proxy.cfg.Inner && c.request.stream && (mode == resume.Record || mode == resume.Replay) {
		return mode
	}
	return ""
}

// announcePlugin tells an outer proxy that the plugin is here, unless an instance that takes requests lacks it. It also names their
// store, if they all have the same one.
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
	if len(decoders) > 0 && !slices.ContainsFunc(decoders, func(e *engine) bool { return e.store == "" || e.store != decoders[0].store }) {
		w.Header().Set(resume.StoreHeader, decoders[0].store)
	}
}
