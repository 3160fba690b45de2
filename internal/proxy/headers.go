package proxy

import (
	"net/http"
	"strings"

	"github.com/serry-project/serry/internal/proxy/resume"
)

const (
	requestIDHeader = "X-Request-Id"
	rankHeader      = "X-Data-Parallel-Rank"
)

// hopHeaders are the headers that the proxy does not forward, because they apply to one connection or one encoding of the body.
var hopHeaders = map[string]bool{"Connection": true, "Keep-Alive": true, "Proxy-Connection": true, "Proxy-Authenticate": true,
	"Proxy-Authorization": true, "Te": true, "Trailer": true, "Transfer-Encoding": true, "Upgrade": true, "Expect": true,
	"Content-Length": true, "Content-Encoding": true, "Accept-Encoding": true, requestIDHeader: true, resume.Header: true,
	resume.NotesHeader: true, resume.WeightsHeader: true, crashesHeader: true, resume.AliasHeader: true, resume.InstanceHeader: true,
	resume.HeartbeatHeader: true, resume.WholeHeader: true}

// isRoutingHeader reports whether engines or their sidecars read addresses or ranks from the named header.
func isRoutingHeader(name string) bool {
	name = strings.ToLower(strings.ReplaceAll(name, "_", "-"))
	for _, prefix := range []string{"x-data-parallel-", "x-prefiller-", "x-encoder-", "x-kv-", "x-override-"} {
		if strings.HasPrefix(name, prefix) {
			return true
		}
	}
	return false
}

func copyResponseHeader(to, from http.Header) {
	for name, values := range from {
		if !hopHeaders[name] {
			to[name] = values
		}
	}
	for _, list := range from["Connection"] {
		for name := range strings.SplitSeq(list, ",") {
			name = http.CanonicalHeaderKey(strings.TrimSpace(name))
			if !hopHeaders[name] {
				delete(to, name)
			}
		}
	}
}

// engineHeader returns the headers with which a client's request is sent to an engine. id may be "".
func (p *Proxy) engineHeader(to *engine, from http.Header, id string) http.Header {
	h := make(http.Header, len(from)+3)
	copyResponseHeader(h, from)
	for name := range h {
		if isRoutingHeader(name) {
			delete(h, name)
		}
	}
	h["Content-Type"] = []string{"application/json"}
	if id != "" {
		h[requestIDHeader] = []string{id}
	}
	if p.cfg.ClientKeys != nil {
		delete(h, "Authorization")
		delete(h, anthropicKeyHeader)
	}
	if !p.cfg.usesOwnKey(from) {
		return h
	}
	if key := p.fleet.keyOf(to); key != "" {
		h.Set("Authorization", "Bearer "+key)
	}
	return h
}
