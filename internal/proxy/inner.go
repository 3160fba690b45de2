package proxy

import (
	"net/http"
	"slices"

	"github.com/serry-project/serry/internal/proxy/liveness"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/proxy/resume"
)

// An inner proxy is itself an instance behind another, outer proxy, for example inside a pod of fault-tolerant ranks. Only the outer proxy
// survives the loss of that pod, so it must keep the records of the streams. The inner proxy therefore forwards the plugin's protocol, and
// does not retry once it has forwarded any part of such a stream.

// outerMode returns the mode, resume.Record or resume.Replay, that an outer proxy has requested for the call, or "".
func (c *call) outerMode() string {
	mode := c.http.Header.Get(resume.Header)
	if c.proxy.cfg.Inner && c.request.stream && (mode == resume.Record || mode == resume.Replay) {
		return mode
	}
	return ""
}

// replaysForOuter reports whether the call continues a stream of an outer proxy.
func (c *call) replaysForOuter() bool { return c.outer == resume.Replay }

// announcePlugin sets the /health headers that an outer proxy reads. It announces the plugin unless a ready decoder lacks it, and names the
// KV store if all ready decoders have the same one. It reports a pause if only paused instances could serve.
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
	if len(decoders) == 0 && slices.ContainsFunc(p.fleet.engines, (*engine).paused) {
		w.Header().Set(resume.StateHeader, liveness.Paused.String())
	}
	if len(decoders) > 0 && !slices.ContainsFunc(decoders, func(e *engine) bool { return e.store == "" || e.store != decoders[0].store }) {
		w.Header().Set(resume.StoreHeader, decoders[0].store)
	}
}
