package proxy

import (
	"net/http"
	"strings"
)

// anthropicKeyHeader is where Anthropic's clients send their key.
const anthropicKeyHeader = "X-Api-Key"

// bearer returns the token in a header's Authorization, or "".
func bearer(h http.Header) string {
	scheme, token, _ := strings.Cut(h.Get("Authorization"), " ")
	return either(strings.EqualFold(scheme, "Bearer"), strings.TrimSpace(token), "")
}

// withKey makes a route require one of the client keys, if any are configured. It does not read the body of a request that lacks a valid
// key.
func (p *Proxy) withKey(next http.HandlerFunc) http.HandlerFunc {
	if p.cfg.ClientKeys == nil {
		return next
	}
	return func(w http.ResponseWriter, r *http.Request) {
		keys := p.cfg.ClientKeys.Get()
		if keys.Has(bearer(r.Header)) || keys.Has(r.Header.Get(anthropicKeyHeader)) {
			next(w, r)
			return
		}
		p.metrics.requests.WithLabelValues("401").Inc()
		w.Header().Set("WWW-Authenticate", "Bearer")
		p.writeFailure(w, r, fail(http.StatusUnauthorized, "invalid_api_key", "the API key is missing or wrong; send it as a bearer token, or in the header x-api-key"))
	}
}
