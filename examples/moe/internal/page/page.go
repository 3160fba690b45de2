// Package page serves the model server's live page: static files, and the snapshot at /status that they poll.
package page

import (
	"embed"
	"encoding/json"
	"io/fs"
	"net/http"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/openai"
)

//go:embed static
var static embed.FS

// securityPolicy is the page's Content-Security-Policy. It allows only the page's own files and requests, and makes the browser refuse to
// insert strings as HTML.
const securityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"

// clientTimeout bounds the wait for a client that is slow to send a body or to read the response.
const clientTimeout = 30 * time.Second

// Source provides the data that the page shows. *cluster.Cluster implements it.
type Source interface {
	Health() error
	Stats() openai.Stats
	ExpertLoads() [][][]float32
}

// snapshot is the body of /status.
type snapshot struct {
	Model      string           `json:"model"`
	Problem    string           `json:"problem,omitempty"` // why requests cannot be served
	Epoch      uint64           `json:"epoch"`
	Running    int              `json:"running"`
	Waiting    int              `json:"waiting"`
	Restored   uint64           `json:"restored_tokens"`
	Recomputed uint64           `json:"recomputed_tokens"`
	Workers    []openai.Worker  `json:"workers"`
	Placement  openai.Placement `json:"placement"`
	Loads      [][][]float32    `json:"loads"`
	recent
}

// NewHandler serves the page, and passes all other requests to api.
func NewHandler(model string, source Source, history *History, api http.Handler) http.Handler {
	files, _ := fs.Sub(static, "static") // the name is valid
	routes := map[string]http.Handler{
		"/": http.FileServerFS(files), "/page.js": http.FileServerFS(files), "/page.css": http.FileServerFS(files),
		"/status": http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			stats := source.Stats()
			s := snapshot{
				Model: model, Epoch: stats.Epoch, Running: stats.Running, Waiting: stats.Waiting, Workers: stats.Workers,
				Restored: stats.RestoredTokens, Recomputed: stats.RecomputedTokens,
				Placement: stats.Placement, Loads: source.ExpertLoads(), recent: history.recent(time.Now()),
			}
			if err := source.Health(); err != nil {
				s.Problem = err.Error()
			}
			w.Header().Set("Content-Type", "application/json")
			_ = json.NewEncoder(w).Encode(s) // it fails only if the client has left
		}),
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		route := routes[r.URL.Path]
		if route == nil || r.Method != http.MethodGet && r.Method != http.MethodHead {
			api.ServeHTTP(w, r)
			return
		}
		control, deadline := http.NewResponseController(w), time.Now().Add(clientTimeout)
		_, _ = control.SetReadDeadline(deadline), control.SetWriteDeadline(deadline) // both fail only on a writer without a connection
		w.Header().Set("Content-Security-Policy", securityPolicy)
		w.Header().Set("X-Content-Type-Options", "nosniff")
		w.Header().Set("Cache-Control", "no-cache")
		route.ServeHTTP(w, r)
	})
}
