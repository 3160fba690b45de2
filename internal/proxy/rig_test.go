package proxy

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"
	"go.uber.org/goleak"

	"github.com/serry-project/serry/internal/proxy/discover"
	"github.com/serry-project/serry/internal/proxy/mockengine"
	"github.com/serry-project/serry/internal/proxy/policy"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(bothProtocols{m}) }

var overHTTP2 = flag.Bool("http2", false, "let the rigs' clients use HTTP/2 with TLS, in place of plain HTTP/1.1")

// bothProtocols runs all tests with each protocol. Most of them wait for timeouts, so a second process takes HTTP/2.
type bothProtocols struct{ *testing.M }

func (m bothProtocols) Run() int {
	flag.Parse()
	given := func(name string) string { return flag.Lookup("test." + name).Value.String() }
	if *overHTTP2 || given("fuzz")+given("bench")+given("list") != "" {
		return m.M.Run()
	}
	var output bytes.Buffer
	second := exec.Command(os.Args[0], "-http2")
	for _, name := range []string{"run", "skip", "short", "count", "timeout"} {
		second.Args = append(second.Args, "-test."+name+"="+given(name))
	}
	second.Stdout, second.Stderr = &output, &output
	err, code := second.Start(), m.M.Run()
	if err == nil {
		err = second.Wait()
	}
	if err != nil {
		fmt.Printf("the tests over HTTP/2 have failed; -http2 repeats them: %v\n%s", err, &output)
		return 1
	}
	return code
}

const (
	P, D     = policy.Prefill, policy.Decode
	patience = time.Minute

	whole    = `{"model":"mock","prompt":"hello","max_tokens":3}`
	streamed = `{"model":"mock","prompt":"hello","max_tokens":3,"stream":true}`
)

// seen is a request that an engine has got.
type seen struct {
	header http.Header
	body   gjson.Result
}

// server is a mock engine whose completions can be watched and replaced.
type server struct {
	*httptest.Server
	mu     sync.Mutex
	engine mockengine.Engine
	seen   []seen
	fault  http.HandlerFunc
	pages  map[string]string // answers that replace the engine's, by path
	header http.Header       // added to every answer
	vllm   *mockVLLM         // if set, it serves instead of the engine

	upgrade http.HandlerFunc // serves the requests with the header Upgrade
	guarded string           // if set, the paths with this prefix need one of keys
	keys    []string
}

func (s *server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	r.Body = io.NopCloser(bytes.NewReader(body))
	s.mu.Lock()
	guarded := s.guarded != "" && strings.HasPrefix(r.URL.Path, s.guarded) && r.URL.Path != "/health"
	denied := guarded && !slices.Contains(s.keys, bearer(r.Header))
	if special := s.upgrade; denied || special != nil && r.Header["Upgrade"] != nil {
		s.mu.Unlock()
		either(denied, answer(http.StatusUnauthorized, jsonType, `{"error":"Unauthorized"}`), special)(w, r)
		return
	}
	vllm, engine, fault, completion := s.vllm, s.engine, s.fault, r.Method != "GET" && !strings.HasSuffix(r.URL.Path, "tokenize")
	maps.Copy(w.Header(), s.header)
	page, replaced := s.pages[r.URL.Path]
	if completion {
		s.seen = append(s.seen, seen{r.Header, gjson.ParseBytes(body)})
	}
	s.mu.Unlock()
	if replaced {
		_, _ = io.WriteString(w, page)
	} else if completion && fault != nil {
		fault(w, r)
	} else if vllm != nil {
		vllm.ServeHTTP(w, r)
	} else {
		engine.ServeHTTP(w, r)
	}
}

func (s *server) change(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

func (s *server) fail(h http.HandlerFunc) { s.change(func() { s.fault = h }) }

func (s *server) serve(path, page string) { s.change(func() { s.pages[path] = page }) }

func (s *server) requests() (all []seen) {
	s.change(func() { all = s.seen })
	return all
}

func hang(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }
func crash(http.ResponseWriter, *http.Request)    { panic(http.ErrAbortHandler) }

func answer(status int, kind, body string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", kind)
		w.Header().Set("X-Engine", "yes")
		w.WriteHeader(status)
		_, _ = io.WriteString(w, body)
	}
}

// rig is a proxy in front of mock engines.
type rig struct {
	t       *testing.T
	proxy   *Proxy
	url     string
	plain   string // the proxy's URL for HTTP/1.1 without TLS
	client  *http.Client
	engines []*server
}

func start(t *testing.T, change func(*Config), roles ...policy.Role) *rig {
	r, cfg, fabric := &rig{t: t}, Defaults(), new(mockengine.Fabric)
	cfg.ProbeInterval, cfg.AdminOpen, cfg.Policy.MaxError = 20*time.Millisecond, true, 1 // a busy host must not cause a fallback
	for _, role := range roles {
		s := &server{pages: map[string]string{}}
		s.Server = httptest.NewUnstartedServer(s)
		s.engine = mockengine.Engine{Fabric: fabric, Role: role, ID: "first", Port: s.Listener.Addr().(*net.TCPAddr).Port}
		s.Start()
		t.Cleanup(s.Close)
		r.engines = append(r.engines, s)
		cfg.Sources = append(cfg.Sources, Source{role, discover.Target{URL: s.URL, Host: "127.0.0.1", Bootstrap: s.engine.Port}})
	}
	if change != nil {
		change(&cfg)
	}
	r.proxy = New(cfg)
	listen := func() *httptest.Server {
		s := httptest.NewUnstartedServer(nil)
		s.Config = r.proxy.Server()
		s.Config.ReadHeaderTimeout = patience // a test's short ClientTimeout is for bodies and answers
		return s
	}
	plain := listen()
	plain.Start()
	front := plain
	if *overHTTP2 {
		front = listen()
		front.EnableHTTP2 = true
		front.StartTLS()
	}
	r.url, r.plain, r.client = front.URL, plain.URL, front.Client()
	r.client.Timeout = patience
	t.Cleanup(func() {
		front.Close()
		plain.Close()
		r.proxy.Close()
		require.Empty(t, r.get("/instances").Get("#(requests!=0)#").Array())
		require.True(t, r.proxy.buffered.TryAcquire(cfg.MaxBuffered) && r.proxy.requests.TryAcquire(cfg.MaxRequests), "all limits are released")
		require.True(t, r.proxy.bodies.TryAcquire(bodyQuota(cfg.MaxBuffered)), "all bodies are released")
		require.Zero(t, r.proxy.records.bytes(), "all records are released")
	})
	r.until(func() bool { return len(r.proxy.fleet.healthy()) == len(roles) })
	return r
}

func (r *rig) until(condition func() bool) {
	r.t.Helper()
	require.Eventually(r.t, condition, patience, 5*time.Millisecond)
}

// get calls a route without the network.
func (r *rig) get(path string) gjson.Result {
	w := httptest.NewRecorder()
	request := httptest.NewRequest("GET", r.url+path, nil)
	request.Header.Set("Authorization", "Bearer "+r.proxy.cfg.AdminToken)
	r.proxy.ServeHTTP(w, request)
	return gjson.Result{Type: gjson.JSON, Raw: w.Body.String()}
}

type reply struct {
	*http.Response
	text string
}

func (r *rig) open(ctx context.Context, method, path, body string, header ...string) (*http.Response, error) {
	request, err := http.NewRequestWithContext(ctx, method, r.url+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	for i := 0; i < len(header); i += 2 {
		request.Header.Set(header[i], header[i+1])
	}
	return r.client.Do(request)
}

func (r *rig) do(method, path, body string, header ...string) reply {
	r.t.Helper()
	response, err := r.open(r.t.Context(), method, path, body, header...)
	require.NoError(r.t, err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	require.NoError(r.t, err)
	return reply{response, string(text)}
}

func (r *rig) post(body string, header ...string) reply {
	r.t.Helper()
	return r.do("POST", "/v1/completions", body, header...)
}

// background sends a request, whose answer nobody reads, until the result is called.
func (r *rig) background(body string) (leave func()) {
	ctx, cancel := context.WithCancel(r.t.Context())
	go func() { _, _ = r.open(ctx, "POST", "/v1/completions", body) }()
	return cancel
}

// served checks that a reply has three tokens, and returns the explanation of its last attempt.
func (r *rig) served(a reply) gjson.Result {
	r.t.Helper()
	require.Equal(r.t, http.StatusOK, a.StatusCode, a.text)
	if strings.HasPrefix(a.Header.Get("Content-Type"), "text/event-stream") {
		require.Equal(r.t, 3, strings.Count(a.text, `"text":"x"`), a.text)
		require.True(r.t, strings.HasSuffix(a.text, "\n\ndata: [DONE]\n\n"), a.text)
	} else {
		require.Equal(r.t, "xxx", gjson.Get(a.text, "choices.0.text").Str, a.text)
	}
	path := "/decisions/" + a.Header.Get(requestIDHeader)
	r.until(func() bool { return r.get(path).Get("status").Exists() })
	return r.get(path).Get("attempts|@reverse|0")
}

func (r *rig) refused(a reply, status int, code string) {
	r.t.Helper()
	require.Equal(r.t, status, a.StatusCode, a.text)
	require.Equal(r.t, code, gjson.Get(a.text, "error.code").Str, a.text)
	require.NotEmpty(r.t, gjson.Get(a.text, "error.message").Str)
	require.NotContains(r.t, a.text, "127.0.0.1", "clients do not learn the engines' addresses")
}

// each runs a test for each protocol, with and without streaming.
func each(t *testing.T, test func(t *testing.T, protocol func(*Config), body string)) {
	for _, p := range Protocols {
		for name, body := range map[string]string{"whole": whole, "streamed": streamed} {
			t.Run(string(p)+"/"+name, func(t *testing.T) {
				t.Parallel()
				test(t, func(c *Config) { c.Protocol = p }, body)
			})
		}
	}
}
