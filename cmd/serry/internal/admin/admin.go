// Package admin is the HTTP interface of a store's master: Prometheus metrics, a status page, and Mooncake's admin routes.
package admin

import (
	"context"
	"embed"
	"io/fs"
	"net"
	"net/http"
	"time"

	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/observe/adminguard"
	"github.com/serry-project/serry/internal/observe/certmetric"
	"github.com/serry-project/serry/internal/proxy/kvevents"
	"github.com/serry-project/serry/store/master"
)

//go:embed static
var static embed.FS

// callTimeout bounds a request that waits for the master.
const callTimeout = 5 * time.Minute

// Server is the http.Handler for one master's status page, metrics and admin routes.
type Server struct {
	Events *kvevents.Counters // the counters of the master's KV events, or nil; set it before the first request

	master      *master.Master
	loopback    bool
	token       func() string
	certificate *keyfile.TLS // nil without TLS
	mux         *http.ServeMux
	drains      *drains
}

// New returns the handler for a server that listens at bound. Requests that change anything need the token. If the token is empty, they are
// allowed only if bound is a loopback address.
func New(m *master.Master, bound net.Addr, token func() string, certificate *keyfile.TLS) *Server {
	tcp, ok := bound.(*net.TCPAddr)
	s := &Server{
		master: m, loopback: ok && tcp.IP.IsLoopback(), token: token, certificate: certificate,
		mux: http.NewServeMux(), drains: newDrains(m),
	}
	files, _ := fs.Sub(static, "static")
	for _, path := range []string{"/{$}", "/page.js", "/page.css"} {
		s.mux.Handle("GET "+path, http.FileServerFS(files))
	}
	s.mux.Handle("GET /metrics", metricsHandler(poolCollector{m.Status}, eventCollector{s}, certmetric.Of(certificate)))
	for pattern, route := range map[string]func(http.ResponseWriter, *http.Request) error{
		"GET /api/v1/status":           s.status,
		"GET /api/v1/objects":          s.objects,
		"POST /api/v1/segments/forget": s.forget,

		"GET /metrics/summary":           s.summary,
		"GET /health":                    s.health,
		"GET /role":                      s.role,
		"GET /ha_status":                 s.haStatus,
		"GET /leader":                    s.leader,
		"GET /kv_events/status":          s.kvEvents,
		"GET /query_key":                 s.queryKey,
		"GET /batch_query_keys":          s.queryKeys,
		"GET /get_all_keys":              s.allKeys,
		"POST /api/v1/remove_all":        s.removeAll,
		"GET /get_all_segments":          s.allSegments,
		"GET /get_segments_detail":       s.segmentsDetail,
		"GET /query_segment":             s.querySegment,
		"GET /api/v1/segments/status":    s.segmentStatus,
		"POST /api/v1/drain_jobs":        s.drains.create,
		"GET /api/v1/drain_jobs/query":   s.drains.query,
		"POST /api/v1/drain_jobs/cancel": s.drains.cancel,
		"GET /api/v1/tenant_quotas":      s.getQuotas,
		"PUT /api/v1/tenant_quotas":      s.putQuota,
		"DELETE /api/v1/tenant_quotas":   s.deleteQuota,
	} {
		s.mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			ctx, cancel := context.WithTimeout(r.Context(), callTimeout)
			defer cancel()
			if err := route(w, r.WithContext(ctx)); err != nil {
				writeError(w, err)
			}
		})
	}
	return s
}

func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	h := w.Header()
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Content-Security-Policy", "default-src 'self'; img-src data:; frame-ancestors 'none'; form-action 'none'; base-uri 'none'")
	h.Set("Cache-Control", "no-store")
	if err := s.check(r); err != nil {
		writeError(w, err)
		return
	}
	s.mux.ServeHTTP(w, r)
}

// Close cancels the drain jobs, and waits for them to end.
func (s *Server) Close() { s.drains.close() }

// check authorizes a request: any client may read, and only an administrator may change the pool.
func (s *Server) check(r *http.Request) error {
	guard := adminguard.Guard{Loopback: s.loopback, Token: s.token()}
	refusal := guard.Public(r)
	if refusal == nil && r.Method != http.MethodGet && r.Method != http.MethodHead {
		refusal = guard.Admin(r)
	}
	if refusal != nil {
		return &apiError{refusal.Status, codeIllegalClient, refusal.Text}
	}
	return nil
}
