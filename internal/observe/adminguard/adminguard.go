// Package adminguard decides who may use the admin routes of the store's master and of the proxy. If the server has a token, any request
// with that token may. Otherwise only programs on this host may. That excludes web pages in a local browser, and the clients of a local
// reverse proxy.
package adminguard

import (
	"crypto/sha256"
	"crypto/subtle"
	"net"
	"net/http"
	"net/url"
	"strings"
)

// Guard protects one server.
type Guard struct {
	Loopback bool   // the server listens on loopback only
	Token    string // from SERRY_ADMIN_TOKEN, or empty
}

// Refusal is the answer to a request that may not be served. With status 401, the server also sends WWW-Authenticate: Bearer.
type Refusal struct {
	Status int
	Text   string
}

var origins = http.NewCrossOriginProtection()

// Public checks a request for a route that needs no token. It returns nil if the request may be served.
func (g Guard) Public(r *http.Request) *Refusal {
	if g.Loopback && !isLocal(r.Host) && !g.hasToken(r) { // a web page can point its own host name at 127.0.0.1
		return &Refusal{http.StatusForbidden, "this server listens on loopback, and answers only requests for localhost or a loopback address"}
	}
	return nil
}

// Admin checks a request for an admin route. It returns nil if the request may be served.
func (g Guard) Admin(r *http.Request) *Refusal {
	switch {
	case g.hasToken(r):
		return nil
	case g.Token != "":
		return &Refusal{http.StatusUnauthorized, "this call needs the server's SERRY_ADMIN_TOKEN, in the header Authorization: Bearer TOKEN"}
	case !g.Loopback:
		return &Refusal{http.StatusForbidden, "this server is not bound to loopback, so this call needs a token: start the server with SERRY_ADMIN_TOKEN"}
	case forwarded(r):
		return &Refusal{http.StatusForbidden, "this call came through another proxy, so it needs a token: start the server with SERRY_ADMIN_TOKEN"}
	case origins.Check(r) != nil:
		return &Refusal{http.StatusForbidden, "a page of another site may not make this call"}
	}
	return g.Public(r)
}

// forwarded reports whether a reverse proxy has sent a request on. Its caller may then be on any host.
func forwarded(r *http.Request) bool {
	return len(r.Header["Forwarded"])+len(r.Header["X-Forwarded-For"])+len(r.Header["Via"]) > 0
}

// hasToken also accepts a token without a scheme.
func (g Guard) hasToken(r *http.Request) bool {
	given := r.Header.Get("Authorization")
	if scheme, token, _ := strings.Cut(given, " "); strings.EqualFold(scheme, "Bearer") {
		given = strings.TrimSpace(token)
	}
	got, want := sha256.Sum256([]byte(given)), sha256.Sum256([]byte(g.Token))
	return g.Token != "" && subtle.ConstantTimeCompare(got[:], want[:]) == 1
}

func isLocal(hostHeader string) bool {
	host := strings.TrimSuffix((&url.URL{Host: hostHeader}).Hostname(), ".")
	return strings.EqualFold(host, "localhost") || net.ParseIP(host).IsLoopback()
}
