package proxy

import (
	"encoding/json"
	"net/http"
	"strings"

	"github.com/serry-project/serry/internal/observe/adminguard"
)

func (p *Proxy) routes() {
	handle := func(method, path string, handler http.HandlerFunc) {
		p.mux.Handle(method+" "+path, handler)
		p.mux.HandleFunc(path, func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Allow", method)
			p.writeFailure(w, r, fail(http.StatusMethodNotAllowed, "method_not_allowed", "use %s for this path", method))
		})
	}
	var served []string
	forClients := func(method, path string, handler http.HandlerFunc) {
		handle(method, path, p.withKey(handler))
		p.mux.Handle("OPTIONS "+path, p.limited(p.preflight))
		if !strings.Contains(path, "{") {
			served = append(served, path)
		}
	}
	for _, a := range apis {
		forClients("POST", a.path, func(w http.ResponseWriter, r *http.Request) { _ = p.serve(a, w, r, nil) })
	}
	forClients("GET", "/v1/models", p.limited(p.models))
	forClients("GET", "/v1/models/{name...}", p.limited(p.models))
	forClients("GET", "/v1/responses/{id}", p.limited(p.storedResponse))
	forClients("POST", "/v1/responses/{id}/cancel", p.limited(p.storedResponse))
	for _, path := range []string{"/server_info", "/get_server_info", "/model_info", "/get_model_info"} {
		handle("GET", path, p.withKey(p.limited(p.serverInfo)))
	}
	handle("GET", "/health", func(w http.ResponseWriter, _ *http.Request) {
		p.announcePlugin(w)
		writeJSON(w, map[string]string{"status": "ok"})
	})
	handle("GET", "/readyz", p.readyz)
	handle("GET", "/metrics", p.metrics.handler(metricsFile{&p.cfg}).ServeHTTP)
	handle("GET", "/instances", p.admin(func(w http.ResponseWriter, _ *http.Request) { writeJSON(w, p.fleet.status()) }))
	handle("POST", "/instances/drain", p.admin(p.drain))
	handle("POST", "/instances/resume", p.admin(p.drain))
	handle("POST", "/instances/drill", p.admin(p.drill))
	handle("GET", "/decisions/{id...}", p.admin(p.explain))
	p.mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		p.writeFailure(w, r, fail(http.StatusNotFound, "not_found", "unknown path: this proxy serves %s", strings.Join(served, ", ")))
	})
}

// limited returns a handler whose requests count towards MaxRequests.
func (p *Proxy) limited(answer func(http.ResponseWriter, *http.Request) *failure) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if !p.requests.TryAcquire(1) {
			p.writeFailure(w, r, overloaded("requests"))
			return
		}
		defer p.requests.Release(1)
		if f := p.blameOwnKey(answer(w, r)); f != nil {
			p.writeFailure(w, r, f)
		}
	}
}

func writeJSON(w http.ResponseWriter, value any) {
	w.Header().Set("Content-Type", "application/json")
	encoder := json.NewEncoder(w)
	encoder.SetIndent("", "  ")
	_ = encoder.Encode(value)
}

func (p *Proxy) readyz(w http.ResponseWriter, r *http.Request) {
	if p.stopping.Load() || !p.fleet.ready() && !p.fleet.anyPaused() {
		p.writeFailure(w, r, p.noInstance())
		return
	}
	writeJSON(w, map[string]string{"status": "ready"})
}

// admin guards the routes that show the engines' addresses or change the routing.
func (p *Proxy) admin(next http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		refusal := adminguard.Guard{Loopback: p.cfg.AdminOpen, Token: p.cfg.AdminToken}.Admin(r)
		if refusal == nil {
			next(w, r)
			return
		}
		if refusal.Status == http.StatusUnauthorized {
			w.Header().Set("WWW-Authenticate", "Bearer")
		}
		p.writeFailure(w, r, fail(refusal.Status, "admin_token", "%s", refusal.Text))
	}
}

func (p *Proxy) explain(w http.ResponseWriter, r *http.Request) {
	if text := p.decisions.find(r.PathValue("id")); text != nil {
		writeJSON(w, text)
		return
	}
	p.writeFailure(w, r, fail(http.StatusNotFound, "unknown_request", "none of the last %d requests has this id", keptDecisions))
}
