package admin

import (
	"crypto/sha256"
	"crypto/subtle"
	"net"
	"net/http"
	"net/url"
	"strings"
)

// guard decides which requests are served.
type guard struct {
	loopback bool
	token    string
	origins  *http.CrossOriginProtection
}

func newGuard(bound net.Addr, token string) guard {
	tcp, ok := bound.(*net.TCPAddr)
	return guard{loopback: ok && tcp.IP.IsLoopback(), token: token, origins: http.NewCrossOriginProtection()}
}

func (g guard) check(r *http.Request) error {
	switch {
	case g.hasToken(r):
		return nil
	case g.loopback && !isLocal(r.Host): // A web page can point its own host name at 127.0.0.1.
		return refusal(http.StatusForbidden, "this server listens on loopback, and answers only requests for localhost or a loopback address")
	case r.Method == http.MethodGet || r.Method == http.MethodHead:
		return nil
	case g.token != "":
		return refusal(http.StatusUnauthorized, "this call needs the master's admin token, in the header Authorization: Bearer TOKEN")
	case !g.loopback:
		return refusal(http.StatusForbidden, "this server is not bound to loopback, so changes need a token: start the master with SERRY_ADMIN_TOKEN")
	case g.origins.Check(r) != nil:
		return refusal(http.StatusForbidden, "a page of another site may not change the pool")
	}
	return nil
}

func (g guard) hasToken(r *http.Request) bool {
	scheme, token, _ := strings.Cut(r.Header.Get("Authorization"), " ")
	got, want := sha256.Sum256([]byte(strings.TrimSpace(token))), sha256.Sum256([]byte(g.token))
	return g.token != "" && strings.EqualFold(scheme, "Bearer") && subtle.ConstantTimeCompare(got[:], want[:]) == 1
}

func isLocal(hostHeader string) bool {
	host := strings.TrimSuffix((&url.URL{Host: hostHeader}).Hostname(), ".")
	return strings.EqualFold(host, "localhost") || net.ParseIP(host).IsLoopback()
}

func refusal(status int, text string) error { return &apiError{status, codeIllegalClient, text} }
