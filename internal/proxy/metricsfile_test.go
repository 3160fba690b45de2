package proxy

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/proxy/policy"
)

func TestMetricsFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "metrics")
	r := start(t, func(c *Config) { c.MetricsFile = path }, policy.Plain)
	scrape := func(text string) string {
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		body := r.do("GET", "/metrics", "").text
		require.Contains(t, body, "serry_proxy_requests_total")
		return body
	}
	require.Contains(t, scrape("# TYPE ranks gauge\nranks 3\n"), "\nranks 3\n")
	require.Contains(t, scrape("ranks 2\n"), "\nranks 2\n")
	require.NotContains(t, scrape("ranks two\n"), "\nranks")
}
