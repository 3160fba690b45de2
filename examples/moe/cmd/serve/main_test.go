package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/serry-project/serry/examples/moe/internal/llm/llmtest"
	"github.com/serry-project/serry/examples/moe/model"
	"github.com/serry-project/serry/internal/model/tokenizer/tokenizertest"
	"github.com/serry-project/serry/internal/testing/harness"

	"github.com/stretchr/testify/require"
)

const patience = 10 * time.Minute

// The test binary is also the server and its workers.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && (os.Args[1] == "worker" || os.Args[1] == "--json") {
		main()
	}
	os.Exit(m.Run())
}

func tinyModel(t *testing.T) string {
	dir := t.TempDir()
	llmtest.WriteModel(t, dir, llmtest.Options{Vocab: tokenizertest.Vocab, Context: 32768})
	tokenizertest.Write(t, dir)
	return dir
}

// startServer returns a server whose workers all serve, and its URL.
func startServer(t *testing.T, args ...string) (*harness.Proc, string) {
	p, err := harness.Spawn("serve", exec.Command(os.Args[0], append([]string{"--json", "--port", "0"}, args...)...))
	require.NoError(t, err)
	t.Cleanup(func() {
		p.Signal(syscall.SIGKILL)
		<-p.Done()
		t.Log(p.Stderr())
	})
	at, err := p.Find(0, patience, func(line string) bool { return strings.Contains(line, `"event":"ready"`) })
	require.NoError(t, err)
	var ready line
	require.NoError(t, json.Unmarshal([]byte(p.Lines()[at]), &ready))
	return p, ready.URL
}

func events(t *testing.T, p *harness.Proc, kind string) (lines []line) {
	for _, text := range p.Lines() {
		var l line
		require.NoError(t, json.Unmarshal([]byte(text), &l))
		if l.Kind == kind {
			lines = append(lines, l)
		}
	}
	return lines
}

// needPython returns a Python that has the openai package.
func needPython(t *testing.T) string {
	if testing.Short() {
		t.Skip("starts python")
	}
	for _, p := range []string{os.Getenv("SERRY_TEST_PYTHON"), "../../../../build/venv/bin/python", "python3"} {
		if p != "" && exec.Command(p, "-c", "import importlib.util as u, sys; sys.exit(not u.find_spec('openai'))").Run() == nil {
			return p
		}
	}
	t.Skip("no python that imports openai: set SERRY_TEST_PYTHON, or make python")
	return ""
}

func testOpenAIClient(t *testing.T, maxTokens int, args ...string) {
	python := needPython(t)
	p, url := startServer(t, args...)
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	out, err := exec.CommandContext(ctx, python, "testdata/test_failover.py", url, fmt.Sprint(maxTokens)).CombinedOutput()
	require.NoError(t, err, "%s", out)
	t.Logf("%s", out)
	require.Len(t, events(t, p, "worker_started"), 5)
	takeovers := events(t, p, "takeover")
	require.Len(t, takeovers, 1)
	require.Equal(t, 0, *takeovers[0].Rank)
	require.Equal(t, takeovers[0].Requests, []uint64{events(t, p, "resumed")[0].Request})
	require.Positive(t, events(t, p, "step")[0].Rows)
}

func TestOpenAIClientThroughAKill(t *testing.T) {
	testOpenAIClient(t, 30000, "--model", tinyModel(t), "--kv-memory", "64 mb")
}

// running reports whether a process exists and is no zombie.
func running(pid int) bool {
	stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	return syscall.Kill(pid, 0) == nil && !bytes.Contains(stat, []byte(") Z"))
}

func TestWorkersEndWithTheServer(t *testing.T) {
	for sig, code := range map[syscall.Signal]int{syscall.SIGKILL: -1, syscall.SIGTERM: 143} {
		p, url := startServer(t, "--model", tinyModel(t), "--served-model-name", "tiny", "--workers", "2", "--kv-memory", "64M", "--drain-timeout", "10ms")
		resp, err := http.Post(url+"/v1/completions", "application/json",
			strings.NewReader(`{"model": "tiny", "prompt": "a", "stream": true, "max_tokens": 30000, "ignore_eos": true}`))
		require.NoError(t, err)
		require.Equal(t, http.StatusOK, resp.StatusCode)
		p.Signal(sig)
		body, _ := io.ReadAll(resp.Body)
		require.NoError(t, resp.Body.Close())
		if sig == syscall.SIGTERM {
			require.Contains(t, string(body), "the server was stopped")
		}
		got, _ := p.Wait(patience)
		require.Equal(t, code, got)
		workers := events(t, p, "worker_started")
		require.Len(t, workers, 2)
		for _, w := range workers {
			require.Eventually(t, func() bool { return !running(w.PID) }, time.Minute, 5*time.Millisecond)
		}
	}
}

func TestSIGTERMLetsOpenStreamsFinish(t *testing.T) {
	p, url := startServer(t, "--model", tinyModel(t), "--workers", "1", "--kv-memory", "64M", "--drain-timeout", patience.String())
	worker := events(t, p, "worker_started")[0].PID
	require.NoError(t, syscall.Kill(worker, syscall.SIGSTOP)) // so that the stream cannot finish before the signal
	resp, err := http.Post(url+"/v1/completions", "application/json",
		strings.NewReader(`{"prompt": "a", "stream": true, "max_tokens": 50, "ignore_eos": true}`))
	require.NoError(t, err)
	defer resp.Body.Close()
	p.Signal(syscall.SIGTERM)
	_, err = p.Find(0, patience, func(line string) bool { return strings.Contains(line, `"event":"draining"`) })
	require.NoError(t, syscall.Kill(worker, syscall.SIGCONT))
	require.NoError(t, err)
	body, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	require.Contains(t, string(body), `"finish_reason":"length"`)
	code, _ := p.Wait(patience)
	require.Equal(t, 143, code)
}

func TestUnavailableDuringTheDownload(t *testing.T) {
	asked := make(chan struct{}, 1)
	hub := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		select {
		case asked <- struct{}{}:
		default:
		}
		<-r.Context().Done()
	}))
	defer hub.Close()
	for name, value := range map[string]string{
		"HF_HOME": t.TempDir(), "HF_ENDPOINT": hub.URL, "HF_HUB_ETAG_TIMEOUT": "600", "HF_HUB_OFFLINE": "", "TRANSFORMERS_OFFLINE": "",
	} {
		t.Setenv(name, value)
	}
	free, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	require.NoError(t, free.Close())
	address := free.Addr().(*net.TCPAddr)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	ended := make(chan error, 1)
	go func() {
		ended <- serve(ctx, options{model: "some/model", host: "127.0.0.1", port: address.Port}, io.Discard, io.Discard)
	}()
	select {
	case <-asked:
	case err := <-ended:
		t.Fatal(err)
	}
	for path, method := range map[string]string{"/health": http.MethodGet, "/v1/completions": http.MethodPost} {
		req, err := http.NewRequest(method, "http://"+address.String()+path, nil)
		require.NoError(t, err)
		resp, err := (&http.Client{Timeout: time.Minute}).Do(req)
		require.NoError(t, err)
		body, err := io.ReadAll(resp.Body)
		require.NoError(t, errors.Join(err, resp.Body.Close()))
		require.Equal(t, http.StatusServiceUnavailable, resp.StatusCode)
		require.Contains(t, string(body), "downloading")
	}
	cancel()
	require.Error(t, <-ended)
}

func TestEmbeddedModel(t *testing.T) {
	const weights = "../../weights/model.safetensors"
	_, url := startServer(t, "--model", "embedded", "--served-model-name", "bytes", "-n", "1", "--kv-memory", "32MiB")
	resp, err := http.Post(url+"/v1/completions", "application/json", strings.NewReader(`{"model": "bytes", "prompt": "// A", "max_tokens": 30, "temperature": 0}`))
	require.NoError(t, err)
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	m, err := model.Load(weights, nil)
	require.NoError(t, err)
	want, err := m.Greedy("// A", 30)
	require.NoError(t, err)
	var got struct{ Choices []struct{ Text string } }
	require.NoError(t, json.Unmarshal(body, &got))
	require.Len(t, got.Choices, 1, "%s", body)
	require.Equal(t, string(want), got.Choices[0].Text)
}

func TestErrors(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer taken.Close()
	model, broken := tinyModel(t), tinyModel(t)
	require.NoError(t, os.Remove(filepath.Join(broken, "tokenizer.json")))
	for _, c := range []struct {
		args []string
		code int
		want string
	}{
		{[]string{"--workers", "0"}, 2, "--workers is 0"},
		{[]string{"--replicas", "0"}, 2, "--replicas is 0"},
		{[]string{"--slots", "-1"}, 2, "--slots is -1"},
		{[]string{"--slots", "3"}, 1, "raise --slots to at least 4"},
		{[]string{"--no-kv-store", "--kv-store-memory", "1GB"}, 2, "contradict"},
		{[]string{"--copy-rate", "0"}, 2, "--copy-rate"},
		{[]string{"--rebalance-every", "-1"}, 2, "--rebalance-every is -1"},
		{[]string{"--replay-rows", "0"}, 2, "--prefill-rows is 0"},
		{[]string{"--drain-timeout", "-1s"}, 2, "--drain-timeout is -1s"},
		{[]string{"--port", "70000"}, 2, "--port is 70000"},
		{[]string{"--host", ""}, 2, "--host is empty"},
		{[]string{"--links", "pigeon"}, 2, "want auto or tcp"},
		{[]string{"--kv-memory", "1,5GB"}, 2, "without commas"},
		{[]string{"--kv-memory", "2"}, 1, "less than one page"},
		{[]string{"--port", fmt.Sprint(taken.Addr().(*net.TCPAddr).Port)}, 1, "address already in use"},
		{[]string{"--model", "nowhere.safetensors"}, 1, "nowhere.safetensors"},
		{[]string{"--model", broken}, 1, "tokenizer.json"},
	} {
		var stdout, stderr bytes.Buffer
		require.Equal(t, c.code, run(append([]string{"--model", model, "--port", "0"}, c.args...), &stdout, &stderr), "%v", c.args)
		require.Contains(t, stderr.String(), c.want)
		require.Empty(t, stdout.String())
	}
}

func TestByteSize(t *testing.T) {
	for text, want := range map[string]byteSize{
		"4096": 4096, "512MiB": 512 << 20, "512 mib": 512 << 20, "2G": 2 << 30, "2Gi": 2 << 30, " 1.5 GB ": 1.5e9, ".5g": 1 << 29,
		"64kB": 64000, "100 bytes": 100, "1\u00a0TiB": 1 << 40,
	} {
		var got byteSize
		require.NoError(t, got.Set(text), text)
		require.Equal(t, want, got, text)
	}
	for _, text := range []string{"", "GB", "-1G", "0", "1,024M", "1e400", "2 GBs", "NaN", "99999999T"} {
		require.Error(t, new(byteSize).Set(text), text)
	}
}

func FuzzByteSize(f *testing.F) {
	f.Add("1.5 GiB")
	f.Fuzz(func(t *testing.T, text string) {
		var size, again byteSize
		if size.Set(text) == nil {
			require.NoError(t, again.Set(size.String()))
			require.Equal(t, size, again)
		}
	})
}
