package lint

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var (
	opensListener = regexp.MustCompile(`\bnet\.Listen\w*\(|ListenConfig[{)]|unix\.Listen\(|listenFlag\(|\.bind\(\(|\bServer\((host|")`)
	notProduct    = regexp.MustCompile(`_test\.go$|/tests/|/testdata/|^(examples|scripts|internal/testing)/|^cmd/serry/internal/(bench|chaos)/`)
	defaultPort   = regexp.MustCompile(`127\.0\.0\.1:(\d+)`)
)

// listeners maps each file that opens a listener to its rows in the table of ports. A file without rows only probes an address, or opens
// listeners for the other files.
var listeners = map[string][]string{
	"rendezvous/server.go":                                     {"A rendezvous"},
	"internal/transport/peernet/listen.go":                     {"A rank", "A transfer engine, or a client of the store", "`serry master`"},
	"internal/transport/peernet/endpoint.go":                   {"A rank", "A transfer engine, or a client of the store"},
	"internal/observe/exits/watcher.go":                        {"`serry run`"},
	"internal/lanes/handout.go":                                {"A buffer with `SERRY_EP_KERNELS`"},
	"internal/observe/metrics/server.go":                       {"Metrics"},
	"bindings/internal/mooncake/engine.go":                     {"`mooncake.engine`"},
	"bindings/mooncake/src/mooncake/_store/web.py":             {"`mooncake_client`", "The HTTP server of `mooncake.store`"},
	"bindings/mooncake/src/mooncake/mooncake_store_service.py": {"`mc_store_rest_server`"},
	"bindings/vllm/src/serry_vllm/_ports.py":                   {"The ranks of `serry-vllm serve`"},
	"cmd/serry/master.go":                                      {"`serry master`", "Its page and admin routes"},
	"cmd/serry/master_events.go":                               {"Its [KV events](store-operations.md#kv-events)"},
	"cmd/serry/metadata.go":                                    {"`serry metadata`"},
	"cmd/serry/proxy.go":                                       {"`serry proxy`"},
	"cmd/serry/store_serve.go":                                 {"`serry store serve --metrics`"},
	"cmd/serry/listen.go":                                      nil,
	"bindings/internal/mooncake/listen.go":                     nil,
	"internal/cluster/launch/assign.go":                        nil,
	"internal/transport/costs/net_linux.go":                    nil,
}

// ofEngines has the rows of the ports that vLLM and SGLang open in our recipes.
var ofEngines = []string{
	"An engine's API, with our plugin", "Its routes for [weight updates](weights.md)", "A prefiller's bootstrap port",
	"vLLM's KV events, and their replay",
}

// defaultsIn names the file that has the default port of a row.
var defaultsIn = map[string]string{
	"`serry metadata`":          "cmd/serry/metadata.go",
	"`serry master`":            "cmd/serry/master.go",
	"Its page and admin routes": "cmd/serry/master.go",
	"`serry proxy`":             "cmd/serry/proxyflags.go",
	"`mc_store_rest_server`":    "bindings/mooncake/src/mooncake/mooncake_store_service.py",
	"`mooncake_client`":         "bindings/mooncake/src/mooncake/cli_client.py",
}

// TestPorts checks the table of ports in security.md against the code, in both directions.
func TestPorts(t *testing.T) {
	read := func(name string) string {
		text, err := os.ReadFile(filepath.Join(root, name))
		require.NoError(t, err)
		return string(text)
	}
	wanted := map[string]bool{}
	for _, row := range ofEngines {
		wanted[row] = true
	}
	trackedFiles(t, func(name, _ string) {
		if ext := filepath.Ext(name); ext != ".go" && ext != ".py" || notProduct.MatchString(name) {
			return
		}
		if _, err := os.Stat(filepath.Join(root, name)); err == nil && opensListener.MatchString(read(name)) {
			require.Contains(t, listeners, name, "it opens a listener: describe that in docs/reference/security.md, and list it here")
			for _, row := range listeners[name] {
				wanted[row] = true
			}
		}
	})
	found := map[string]bool{}
	_, section, _ := strings.Cut(read("docs/reference/security.md"), "\n## Ports\n")
	section, _, _ = strings.Cut(section, "\n## ")
	for line := range strings.Lines(section) {
		cells := strings.Split(strings.TrimPrefix(line, "| "), " | ")
		if !strings.HasPrefix(line, "| ") || cells[0] == "port" {
			continue
		}
		found[cells[0]] = true
		if port := defaultPort.FindStringSubmatch(cells[1]); port != nil {
			require.Regexp(t, `\b`+port[1]+`\b`, read(defaultsIn[cells[0]]), "the default port of %s", cells[0])
		}
	}
	require.Equal(t, wanted, found)
}
