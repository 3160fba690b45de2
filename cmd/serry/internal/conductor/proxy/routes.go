package proxy

import (
	"context"
	"crypto/subtle"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"strings"

	"github.com/serry-project/serry/cmd/serry/internal/conductor/discover"
)

const chatPath = "/v1/chat/completions"

func (p *Proxy) routes() {
	for _, route := range []struct {
		method, path string
		handler      http.HandlerFunc
	}{
		{"POST", "/v1/completions", p.complete},
		{"POST", chatPath, p.complete},
		{"GET", "/v1/models", p.fromAnyEngine(p.modelsOf)},
		{"GET", "/health", func(w http.ResponseWriter, _ *http.Request) { writeJSON(w, map[string]string{"status": "ok"}) }},
		{"GET", "/readyz", p.readyz},
		{"GET", "/metrics", p.metrics.handler(metricsFile{&p.cfg}).ServeHTTP},
		{"GET", "/instances", p.admin(func(w http.ResponseWriter, _ *http.Request) { writeJSON(w, p.fleet.status()) })},
		{"POST", "/instances/drain", p.admin(p.drain)},
		{"POST", "/instances/resume", p.admin(p.drain)},
		{"GET", "/decisions/{id...}", p.admin(p.explain)},
	} {
		p.mux.Handle(route.method+" "+route.path, route.handler)
		p.mux.HandleFunc(route.path, func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Allow", route.method)
			p.writeFailure(w, fail(http.StatusMethodNotAllowed, "method_not_allowed", "use %s for this path", route.method))
		})
	}
	for _, path := range []string{"/v1/completions", chatPath, "/v1/models"} {
		p.mux.Handle("OPTIONS "+path, p.fromAnyEngine(p.preflightOf))
	}
	p.mux.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) {
		p.writeFailure(w, fail(http.StatusNotFound, "not_found", "unknown path: this proxy serves /v1/completions, /v1/chat/completions and /v1/models"))
	})
}

func writeJSON(w http.ResponseWriter, value any) {
	w.Header().Set("Content-Type", "application/json")
	encoder := json.NewEncoder(w)
	encoder.SetIndent("", "  ")
	_ = encoder.Encode(value)
}

func (p *Proxy) readyz(w http.ResponseWriter, _ *http.Request) {
	if p.stopping.Load() || !p.fleet.ready() {
		p.writeFailure(w, p.noInstance())
		return
	}
	writeJSON(w, map[string]string{"status": "ready"})
}

// fromAnyEngine returns a handler that passes on the answer of the first engine that gives one.
func (p *Proxy) fromAnyEngine(ask func(*engine, http.ResponseWriter, *http.Request) *failure) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		f := p.noInstance()
		engines := p.fleet.healthy()
		for _, e := range engines[:min(len(engines), p.cfg.Retries+1)] {
			if f = ask(e, w, r); f == nil || f.culprit == nil {
				break
			}
		}
		if f != nil {
			p.writeFailure(w, f)
		}
	}
}

// preflightOf lets an engine answer a CORS preflight, so that its own list of allowed origins applies.
func (p *Proxy) preflightOf(e *engine, w http.ResponseWriter, r *http.Request) *failure {
	ctx, cancel := context.WithTimeout(r.Context(), probeTimeout)
	defer cancel()
	response, err := p.send(ctx, http.MethodOptions, e.URL+r.URL.Path, p.engineHeader(r.Header, requestID(r)), nil)
	if err != nil {
		return readFailure(e, err)
	}
	defer response.Body.Close()
	if status := response.StatusCode; status/100 != 2 && status/100 != 4 {
		return rubbish(e, "status %d", status)
	}
	copyResponseHeader(w.Header(), response.Header)
	p.allowWrite(w)
	w.WriteHeader(response.StatusCode)
	_, _ = io.CopyN(w, response.Body, maxProbeBody)
	return nil
}

func (p *Proxy) modelsOf(e *engine, w http.ResponseWriter, r *http.Request) *failure {
	ctx, cancel := context.WithTimeout(r.Context(), probeTimeout)
	defer cancel()
	memory := allowance{pool: p.buffered}
	defer memory.release()
	response, err := p.send(ctx, http.MethodGet, e.URL+"/v1/models", p.engineHeader(r.Header, requestID(r)), nil)
	if err != nil {
		return readFailure(e, err)
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return engineError(e, response, &memory)
	}
	body, err := memory.readAll(response.Body, maxProbeBody)
	if err != nil || !isObject(body) {
		return rubbish(e, "the list of models is not a JSON object")
	}
	copyResponseHeader(w.Header(), response.Header)
	p.allowWrite(w)
	_, _ = w.Write(body)
	return nil
}

// admin guards the routes that show the engines' addresses or change the routing. Without a token, a web page must not reach
// them through a browser on this host.
func (p *Proxy) admin(next http.HandlerFunc) http.HandlerFunc {
	origins := http.NewCrossOriginProtection()
	return func(w http.ResponseWriter, r *http.Request) {
		given, _ := strings.CutPrefix(r.Header.Get("Authorization"), "Bearer ")
		switch token := p.cfg.AdminToken; {
		case token != "" && subtle.ConstantTimeCompare([]byte(given), []byte(token)) != 1:
			w.Header().Set("WWW-Authenticate", "Bearer")
			p.writeFailure(w, fail(http.StatusUnauthorized, "admin_token", "send the proxy's SERRY_ADMIN_TOKEN as a bearer token"))
		case token == "" && (!p.cfg.AdminOpen || !localName(r.Host) || origins.Check(r) != nil):
			p.writeFailure(w, fail(http.StatusForbidden, "admin_token", "without SERRY_ADMIN_TOKEN, the admin routes work only if the proxy listens on loopback"))
		default:
			next(w, r)
		}
	}
}

func localName(host string) bool {
	if name, _, err := net.SplitHostPort(host); err == nil {
		host = name
	}
	return host == "localhost" || net.ParseIP(strings.Trim(host, "[]")).IsLoopback()
}

func (p *Proxy) drain(w http.ResponseWriter, r *http.Request) {
	r.Body = http.MaxBytesReader(w, r.Body, 4096)
	source, err := discover.Parse(r.FormValue("url"), 0)
	if err != nil || !p.fleet.drain(source.String(), strings.HasSuffix(r.URL.Path, "/drain")) {
		p.writeFailure(w, fail(http.StatusNotFound, "unknown_instance", "the parameter url must be one of those in /instances"))
		return
	}
	writeJSON(w, p.fleet.status())
}

func (p *Proxy) explain(w http.ResponseWriter, r *http.Request) {
	if text := p.decisions.find(r.PathValue("id")); text != nil {
		writeJSON(w, text)
		return
	}
	p.writeFailure(w, fail(http.StatusNotFound, "unknown_request", "none of the last %d requests has this id", keptDecisions))
}
