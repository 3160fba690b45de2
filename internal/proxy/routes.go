package proxy

import (
	"encoding/json"
	"net/http"
	"net/url"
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
	forClients := func(method, path string, handler http.HandlerFunc) {
		handle(method, path, p.withKey(handler))
		p.mux.Handle("OPTIONS "+path, p.passing(openRoute))
	}
	for _, a := range apis {
		serve := func(w http.ResponseWriter, r *http.Request) { _ = p.serve(a, w, r, nil) }
		forClients("POST", a.path, serve)
		if a == generateAPI { // SGLang takes both methods
			p.mux.Handle("PUT "+a.path, p.withKey(serve))
		}
	}
	forClients("GET", "/v1/models", p.limited(p.models))
	forClients("GET", "/v1/models/{name...}", p.limited(p.models))
	for _, path := range []string{"/server_info", "/get_server_info", "/model_info", "/get_model_info"} {
		handle("GET", path, p.withKey(p.limited(p.serverInfo)))
	}
	handle("GET", "/health", func(w http.ResponseWriter, _ *http.Request) {
		p.announcePlugin(w)
		body := map[string]string{"status": "ok"}
		if problem := p.cfg.Certificate.Problem(); problem != "" { // a restart would not help, so the probe passes
			body["status"], body["certificate_error"] = "degraded", problem
		}
		writeJSON(w, body)
	})
	handle("GET", "/readyz", p.readyz)
	handle("GET", "/metrics", p.metrics.handler(metricsFile{&p.cfg}).ServeHTTP)
	handle("GET", "/instances", p.admin(func(w http.ResponseWriter, _ *http.Request) { writeJSON(w, p.fleet.status()) }))
	handle("POST", "/instances/drain", p.admin(p.drain))
	handle("POST", "/instances/resume", p.admin(p.drain))
	handle("POST", "/instances/drill", p.admin(p.drill))
	handle("GET", "/decisions/{id...}", p.admin(p.explain))
	p.mux.HandleFunc("/", p.otherRoute)
}

// otherRoute answers a request for a path that the proxy does not serve itself.
func (p *Proxy) otherRoute(w http.ResponseWriter, r *http.Request) {
	kind := classifyRoute(r.URL.Path, p.cfg.PassRoutes)
	trimmed, slash := strings.CutSuffix(r.URL.Path, "/")
	switch {
	case kind != closedRoute && r.Method == http.MethodOptions: // a browser sends no key with a preflight
		p.passing(openRoute)(w, r)
	case kind != closedRoute:
		p.withKey(p.passing(kind))(w, r)
	case slash && (p.Serves(trimmed) || classifyRoute(trimmed, p.cfg.PassRoutes) != closedRoute): // as the engines do
		target := url.URL{Path: trimmed, RawQuery: r.URL.RawQuery}
		http.Redirect(w, r, target.String(), http.StatusTemporaryRedirect)
	default:
		p.writeFailure(w, r, fail(http.StatusNotFound, "not_found", "this path is not one of the engines' known routes "+
			"for clients, such as %s; the proxy's operator can open it with --pass-route", chatPath))
	}
}

// Serves reports whether the proxy answers a path itself, so that Config.PassRoutes has no effect on it.
func (p *Proxy) Serves(path string) bool {
	_, pattern := p.mux.Handler(&http.Request{Method: http.MethodPost, URL: &url.URL{Path: path}})
	return path != "" && pattern != "/" && pattern != ""
}

// limited returns a handler whose requests count towards MaxRequests.
func (p *Proxy) limited(answer func(http.ResponseWriter, *http.Request) *failure) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if !p.requests.TryAcquire(1) {
			p.writeFailure(w, r, overloaded("requests"))
			return
		}
		defer p.requests.Release(1)
		if f := answer(w, r); f != nil {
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
