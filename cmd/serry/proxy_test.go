package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/cmd/serry/internal/sim/replay"
	"github.com/serry-project/serry/internal/proxy"
	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/mockengine"
	"github.com/serry-project/serry/internal/proxy/policy"
	"github.com/serry-project/serry/internal/testing/long"
)

func TestProxyTakesMooncakesFlags(t *testing.T) {
	o, f := proxyFlags{cfg: proxy.Defaults()}, pflag.NewFlagSet("", pflag.ContinueOnError)
	o.add(f)
	require.NoError(t, f.Parse(args("--prefill http://a:1 9001 --prefill http://b:1 --host 0.0.0.0 --prefill=http://c:1 None --decode http://d:1",
		"--prefill e:1 9002 --port 1 --store-tokens 1.5M --tbt 100ms --ttft 30s")))
	require.NoError(t, o.resolve(f.Args()))
	var got []string
	for _, s := range o.cfg.Sources {
		got = append(got, fmt.Sprint(s.Role, " ", s.Source, " ", s.Source.(discover.Target).Bootstrap))
	}
	require.Equal(t, []string{"prefill http://a:1 9001", "prefill http://b:1 0", "prefill http://c:1 0", "decode http://d:1 0", "prefill http://e:1 9002"}, got)
	p := o.cfg.Policy
	require.Equal(t, []any{true, 1_500_000, 30.0, 0.1}, []any{p.Fetch, p.StoreTokens, p.TTFT, p.TBT})
}

func TestConductorUsage(t *testing.T) {
	t.Setenv("KUBERNETES_SERVICE_HOST", "")
	const plain = "proxy --port 0 --instance 127.0.0.1:1 "
	for line, want := range map[string]string{
		"proxy":                                         "give both",
		"proxy --prefill 127.0.0.1:1":                   "give both",
		plain + "--decode 127.0.0.1:1":                  "give both",
		"proxy --prefill 127.0.0.1:1 x":                 `"x" is not a port`,
		plain + "8998":                                  `unexpected argument "8998"`,
		"proxy --instance ftp://a":                      "--instance: want a URL",
		"proxy --instance-selector a=b":                 "--kube-api",
		plain + "--policy best":                         "want one of conductor",
		plain + "--max-crashes -1":                      "0 for no limit",
		plain + "--max-body 1GB":                        "half of --max-buffered",
		plain + "--tokenizer nowhere":                   "want a folder",
		plain + "--tokenizer .":                         "tokenizer.json is missing",
		plain + "--cache-tokens NaN":                    "want a number of tokens",
		"sim replay":                                    "want one TRACE",
		"sim replay --json x":                           "use --json - for stdout",
		"sim replay x --tbt 50":                         "with its unit",
		"sim replay x --speed 0x":                       "--speed 0:",
		plain + "--tls-cert a":                          "both --tls-cert and --tls-key",
		plain + "--api-key-file=":                       "no such file",
		plain + "--engine-key-file .":                   "regular file",
		plain + "--pass-route /a?b":                     "want a path",
		plain + "--ttft 500":                            "with its unit",
		plain + "--host 127.0.0.1:9":                    "goes in --port",
		"proxy --instance a:1,b:1":                      "repeat the flag",
		"sim replay x --speed 0":                        "--speed 0",
		"sim replay x --parts all":                      "want one of policies",
		"sim replay x --plot x.pdf":                     ".svg or .png",
		"sim replay proxy_test.go --json proxy_test.go": "is the trace",
	} {
		var out bytes.Buffer
		require.Equal(t, exitUsage, run(args(line), &out, &out), line)
		require.Contains(t, out.String(), want, line)
	}
}

func TestProxyFinishesStreamsAfterASignal(t *testing.T) {
	t.Parallel()
	engine := httptest.NewServer(&mockengine.Engine{Role: policy.Plain, Interval: 20 * time.Millisecond})
	defer engine.Close()
	cmd, out := process(t, args("proxy --port 0 --instance", engine.URL))
	out.await(t, "instance is ready", 1)
	url, _, _ := strings.Cut(out.String(), "\n")
	response, err := http.Post(url+"/v1/completions", "", strings.NewReader(`{"prompt":"a","stream":true,"max_tokens":25}`))
	require.NoError(t, err)
	defer response.Body.Close()
	require.NoError(t, cmd.Process.Signal(syscall.SIGTERM))
	text, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	require.Equal(t, 26, strings.Count(string(text), "data: "))
	require.Zero(t, exitCodeOf(t, cmd, out), out)
}

func TestProxyWarnsOfOpenDoors(t *testing.T) {
	t.Parallel()
	engine := httptest.NewServer(&mockengine.Engine{Role: policy.Plain})
	defer engine.Close()
	key := filepath.Join(t.TempDir(), "key")
	require.NoError(t, os.WriteFile(key, []byte("secret\n"), 0o600))
	for flags, want := range map[string]string{
		"--retries 2":                    "",
		"--private-engine-key=false":     "without a key get in",
		"--private-engine-key":           "",
		"--api-key-file " + key:          "",
		"--pass-route /a,/metrics":       "--pass-route has no effect",
		"--pass-route /a --pass-route *": "administrative routes",
	} {
		cmd, out := process(t, args("proxy --port 0 --instance", engine.URL, "--engine-key-file", key, flags))
		out.await(t, "instance is ready", 1)
		require.NoError(t, cmd.Process.Signal(syscall.SIGTERM))
		require.Zero(t, exitCodeOf(t, cmd, out), out)
		// An instance can be ready before the last warning, so read the output after the exit.
		require.Contains(t, out.String(), want)
		require.Equal(t, strings.HasSuffix(flags, "=false"), strings.Contains(out.String(), "without a key get in"), flags)
	}
}

func TestProxyLendsTheEnginesKeyToNobody(t *testing.T) {
	t.Parallel()
	mock := &mockengine.Engine{Role: policy.Plain}
	engine := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/health" && r.Header.Get("Authorization") != "Bearer secret" {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		mock.ServeHTTP(w, r)
	}))
	defer engine.Close()
	key := filepath.Join(t.TempDir(), "key")
	require.NoError(t, os.WriteFile(key, []byte("secret\n"), 0o600))
	cmd, out := process(t, args("proxy --port 0 --instance", engine.URL, "--engine-key-file", key))
	out.await(t, "instance is ready", 1)
	url := regexp.MustCompile(`(?m)^http://\S+`).FindString(out.String())
	for authorization, want := range map[string]int{"": http.StatusUnauthorized, "Bearer secret": http.StatusOK} {
		request, err := http.NewRequestWithContext(t.Context(), "POST", url+"/v1/completions", strings.NewReader(`{"prompt": "a"}`))
		require.NoError(t, err)
		if authorization != "" {
			request.Header.Set("Authorization", authorization)
		}
		response, err := http.DefaultClient.Do(request)
		require.NoError(t, err)
		require.NoError(t, response.Body.Close())
		require.Equal(t, want, response.StatusCode)
	}
	require.NoError(t, cmd.Process.Signal(syscall.SIGTERM))
	require.Zero(t, exitCodeOf(t, cmd, out), out)
}

func TestSimReplay(t *testing.T) {
	dir := t.TempDir()
	trace, plot, result := filepath.Join(dir, "trace.jsonl"), filepath.Join(dir, "plot.svg"), filepath.Join(dir, "result.json")
	const line = `{"timestamp": %d, "input_length": 1024, "output_length": 9, "hash_ids": [0, 1]}` + "\r\n"
	require.NoError(t, os.WriteFile(trace, fmt.Appendf(nil, line+line, 0, 9000), 0o666))
	var out bytes.Buffer
	require.Zero(t, run(args("sim replay -q --parts policies,split,speed,cache", []string{trace, "--plot", plot, "--json", result}), &out, &out), &out)
	require.Regexp(t, `(?s)^Simulated: 2 requests.*lasts 9 s.* 0.22 requests per second.*conductor +100.00%.* 50.0%.*Best split`, out.String())
	text, err := os.ReadFile(result)
	require.NoError(t, err)
	var study replay.Study
	require.NoError(t, json.Unmarshal(text, &study))
	require.Equal(t, 0.5, study.Policies[0].HitRate)
	text, err = os.ReadFile(plot)
	require.NoError(t, err)
	require.Contains(t, string(text), "Simulated replay of")

	require.NoError(t, os.WriteFile(trace, fmt.Appendf(nil, line+"oops", 0), 0o666))
	require.Equal(t, exitFailed, run([]string{"sim", "replay", trace}, &out, &out))
	require.Contains(t, out.String(), "trace.jsonl: line 2: not a JSON object")
}

func TestBenchProxy(t *testing.T) {
	long.Slow(t)
	cmd, out := process(t, args("bench proxy --parts replay,http,replicas --requests 100 --streams 4 --rounds 1 --turn 64ms --router missing"))
	require.Zero(t, exitCodeOf(t, cmd, out), out)
	require.Regexp(t, `(?s)replay: 1000 requests.*later tokens: serry proxy.*skipped --router missing.*serry proxy: \d+ requests per second.*two proxies: a hit rate of [1-9]`, out.String())
}

func TestProxyExportsSpans(t *testing.T) {
	spans := make(chan string, 16)
	collector := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		spans <- r.URL.Path + string(body)
	}))
	defer collector.Close()
	engine := httptest.NewServer(&mockengine.Engine{Role: policy.Plain})
	defer engine.Close()
	t.Setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.URL)
	t.Setenv("OTEL_EXPORTER_OTLP_HEADERS", "Authorization: secret")
	t.Setenv("OTEL_BSP_SCHEDULE_DELAY", "10")
	cmd, out := process(t, args("proxy --port 0 --instance", engine.URL))
	out.await(t, "instance is ready", 1)
	response, err := http.Post(regexp.MustCompile(`(?m)^http://.*`).FindString(out.String())+"/v1/completions", "", strings.NewReader(`{"prompt":"a"}`))
	require.NoError(t, err)
	require.NoError(t, response.Body.Close())
	select {
	case got := <-spans:
		require.Regexp(t, `(?s)^/v1/traces.*serry-proxy`, strings.ToValidUTF8(got, ""))
	case <-time.After(time.Minute):
		t.Fatal("no span was exported")
	}
	require.NoError(t, cmd.Process.Signal(syscall.SIGTERM))
	require.Zero(t, exitCodeOf(t, cmd, out), out)
	require.Contains(t, out.String(), "check OpenTelemetry's variables")
	require.NotContains(t, out.String(), "secret")
}
