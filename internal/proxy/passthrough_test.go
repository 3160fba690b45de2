package proxy

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"mime/multipart"
	"net"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/policy"
)

// echo answers with the request that it has got.
func echo(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	w.WriteHeader(http.StatusAccepted)
	fmt.Fprintf(w, "%s %s %s %s", r.Method, r.RequestURI, r.Header.Get("Content-Type"), body)
}

// guarding lets a server demand one of some keys for the paths with a prefix, as vLLM does for /v1.
func (s *server) guarding(prefix string, keys ...string) {
	s.change(func() { s.guarded, s.keys = prefix, keys })
}

func upload(fields ...string) string {
	var body strings.Builder
	form := multipart.NewWriter(&body)
	_ = form.SetBoundary("x")
	for i := 0; i < len(fields); i += 2 {
		_ = form.WriteField(fields[i], fields[i+1])
	}
	_ = form.Close()
	return body.String()
}

const formType = "multipart/form-data; boundary=x"

func TestClientsRoutesPassThrough(t *testing.T) {
	for _, router := range []bool{false, true} {
		r := start(t, func(c *Config) { c.Router, c.PassRoutes = router, []Route{"/own", "/files/*"} }, policy.Plain)
		r.engines[0].fail(echo)
		for _, c := range [][4]string{
			{"POST", "/v1/rerank?a=%2F", jsonType, `{ "model": "mock", "bias": -Infinity }`},
			{"PUT", "/encode", jsonType, `{"text":"a"}`},
			{"POST", "/v1/audio/transcriptions", formType, upload("model", "mock", "file", "RIFF\x00\xff")},
			{"POST", "/v1/responses/render", jsonType, `{}`},
			{"POST", "/own", "image/png", "\x89PNG"},
			{"DELETE", "/files/a%20b/c", "", ""},
		} {
			got := r.do(c[0], c[1], c[3], "Content-Type", c[2])
			require.Equal(t, []any{http.StatusAccepted, strings.Join(c[:], " ")}, []any{got.StatusCode, got.text})
		}
		require.Len(t, r.engines[0].requests(), 6)
		r.engines[0].fail(nil)
		r.served(r.do("POST", "/v1/completions/", whole))
	}
}

func TestAdministrativeRoutesStayClosed(t *testing.T) {
	r := start(t, func(c *Config) { c.PassRoutes = []Route{"/files/*"} }, policy.Plain)
	r.engines[0].fail(echo)
	for _, path := range []string{"/sleep", "/v1/load_lora_adapter", "/v1/fault_tolerance/apply", "/inference/v1/abort_requests",
		"/filesx", "/files/../sleep", "/files/%2e%2e/sleep", "/v1/conversations/..%2F..%2Fsleep", "/files/..;/sleep", "/"} {
		for _, method := range []string{"POST", "OPTIONS"} {
			r.refused(r.do(method, path, "{}"), http.StatusNotFound, "not_found")
		}
	}
	require.Empty(t, r.engines[0].requests())
}

func TestInternalFieldsDoNotPassThrough(t *testing.T) {
	r := start(t, func(c *Config) { c.PassRoutes = []Route{"/own"} }, policy.Plain)
	r.engines[0].fail(echo)
	const fields = `{"a":Infinity,"kv_transfer_param\u0073":"chosen","parameters":{"bootstrap_host":"chosen"},"http_worker_ipc":"chosen",
		"sampling_params":{"extra_args":{"kv_transfer_params":"chosen","kept":1}}}`
	form := upload("vllm_xargs", `{"serry_output":"chosen","kept":1}`, "kv_transfer_params", "chosen")
	for _, c := range [][2]string{{jsonType, fields}, {"text/plain", fields}, {formType, fields}, {formType, form}} {
		got := r.do("POST", "/invocations", c[1], "Content-Type", c[0], rankHeader, "chosen", "X-Serry-Resume", "chosen")
		require.Contains(t, got.text, `"kept":1`)
		require.NotContains(t, fmt.Sprint(got.text, r.engines[0].requests()), "chosen")
	}
	const utf16, nan = "\xff\xfe{\x00}\x00", `{"a":NaN,"kv_transfer_params":1}`
	for _, c := range [][2]string{{"/invocations", "\x28\xb5\x2f\xfd"}, {"/invocations", utf16}, {"/own", utf16}, {"/own", nan},
		{completionsAPI.path, nan}} {
		r.refused(r.do("POST", c[0], c[1]), http.StatusBadRequest, "invalid_json")
	}
	r.refused(r.do("POST", "/v1/audio/translations", "--x\r\nbroken", "Content-Type", formType), http.StatusBadRequest, "invalid_body")
}

func TestInfinityKeepsItsMeaning(t *testing.T) {
	r := start(t, nil, policy.Plain)
	r.served(r.post(`{"prompt":"\"Infinity\\","a":Infinity,"logit_bias":{"5":-Infinity},"max_tokens":3}`))
	require.Equal(t, `{"prompt":"\"Infinity\\","a":1e999,"logit_bias":{"5":-1e999   },"max_tokens":3}`, r.engines[0].requests()[0].body.Raw)
	for _, number := range []string{"1.Infinity", "Infinity1", "1Infinity", "-NaN"} {
		r.refused(r.post(`{"a":`+number+"}"), http.StatusBadRequest, "invalid_json")
	}
}

func TestRouteThatTheEnginesKeyDoesNotGuard(t *testing.T) {
	clients := keyFile(t, "alice", nil)
	for name, c := range map[string]struct {
		guarded string
		change  func(*Config)
		key     string
		want    int
	}{
		"the engine needs no key":   {"", func(c *Config) { c.APIKey = "unused" }, "", http.StatusAccepted},
		"no key":                    {"/v1", func(*Config) {}, "", http.StatusForbidden},
		"a wrong key":               {"/v1", func(*Config) {}, "wrong", http.StatusForbidden},
		"a lent key":                {"/v1", func(c *Config) { c.APIKey = "right" }, "", http.StatusForbidden},
		"behind a router":           {"/v1", func(c *Config) { c.Router = true }, "", http.StatusForbidden},
		"the engine guards it":      {"/", func(*Config) {}, "right", http.StatusAccepted},
		"the engine refuses":        {"/", func(*Config) {}, "wrong", http.StatusUnauthorized},
		"the flag names it":         {"/v1", func(c *Config) { c.PassRoutes = []Route{"/invocations"} }, "", http.StatusAccepted},
		"the proxy has checked":     {"/v1", func(c *Config) { c.APIKey, c.ClientKeys = "right", clients }, "alice", http.StatusAccepted},
		"the proxy's check refuses": {"/v1", func(c *Config) { c.APIKey, c.ClientKeys = "right", clients }, "", http.StatusUnauthorized},
	} {
		t.Run(name, func(t *testing.T) {
			r := start(t, c.change, policy.Plain)
			r.engines[0].guarding(c.guarded, "right")
			r.engines[0].fail(echo)
			header := either(c.key == "", nil, []string{"Authorization", "Bearer " + c.key})
			require.Equal(t, c.want, r.do("POST", "/invocations", "{}", header...).StatusCode)
			require.Len(t, r.engines[0].requests(), either(c.want == http.StatusAccepted, 1, 0))
		})
	}
}

func TestPassingRequestFindsItsInstanceAndIsSentOnce(t *testing.T) {
	r := start(t, nil, policy.Plain, policy.Plain, policy.Plain)
	for i, s := range r.engines {
		s.serve("/v1/models", fmt.Sprintf(`{"data":[{"id":%q}]}`, either(i == 0, "chat", "whisper")))
		s.fail(echo)
	}
	r.until(func() bool { return r.get("/instances").Get(`#(models.0=="whisper")#|#`).Int() == 2 })
	r.engines[1].Close()
	transcribe := func() reply {
		return r.do("POST", "/v1/audio/transcriptions", upload("model", "whisper"), "Content-Type", formType)
	}
	r.proxy.transport.CloseIdleConnections()
	for range 4 {
		require.Equal(t, http.StatusAccepted, transcribe().StatusCode)
	}
	r.engines[2].fail(crash)
	r.refused(transcribe(), http.StatusBadGateway, "connection_failed")
	require.Equal(t, []int{0, 5}, []int{len(r.engines[0].requests()), len(r.engines[2].requests())})
}

func TestDrainedInstanceKeepsItsResponses(t *testing.T) {
	r := start(t, nil, policy.Plain, policy.Plain)
	holder := r.engines[1]
	holder.serve("/v1/responses/r1", `{"id":"r1"}`)
	holder.serve("/v1/responses/r1/input_items", "items")
	r.proxy.fleet.drain(holder.URL, draining)
	for path, want := range map[string]string{"": `{"id":"r1"}`, "?stream=true&starting_after=3": `{"id":"r1"}`, "/input_items": "items"} {
		require.Equal(t, want, r.do("GET", "/v1/responses/r1"+path, "").text)
	}
}

func TestWebsocket(t *testing.T) {
	r := start(t, func(c *Config) { c.ClientTimeout = shortStall / 4 }, policy.Plain)
	r.engines[0].change(func() {
		r.engines[0].upgrade = func(w http.ResponseWriter, _ *http.Request) {
			conn, rw, _ := http.NewResponseController(w).Hijack()
			defer conn.Close()
			fmt.Fprint(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
			_, _ = io.Copy(conn, rw)
		}
	})
	connect := func(path, protocol string) (net.Conn, *bufio.Reader, int) {
		conn, err := net.Dial("tcp", strings.TrimPrefix(r.plain, "http://"))
		require.NoError(t, err)
		t.Cleanup(func() { conn.Close() })
		fmt.Fprintf(conn, "GET %s HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: %s\r\n\r\n", path, protocol)
		reader := bufio.NewReader(conn)
		response, err := http.ReadResponse(reader, nil)
		require.NoError(t, err)
		return conn, reader, response.StatusCode
	}
	for _, other := range [][2]string{{realtimePath, "h2c"}, {"/v1/rerank", "websocket"}} {
		_, _, status := connect(other[0], other[1])
		require.Equal(t, http.StatusNotFound, status, "the engine gets no upgrade")
	}
	conn, reader, status := connect(realtimePath+"?model=mock", "websocket")
	require.Equal(t, http.StatusSwitchingProtocols, status)
	sleep(t.Context(), shortStall/2)
	fmt.Fprintln(conn, "hello")
	line, _ := reader.ReadString('\n')
	require.Equal(t, "hello\n", line)
	require.EqualValues(t, 1, r.get("/instances").Get("0.requests").Int(), "a drain waits for it")
	r.proxy.Interrupt()
	_, err := reader.ReadByte()
	require.Equal(t, io.EOF, err)
}

func TestParseRoute(t *testing.T) {
	for text, want := range map[string]Route{" /a/b ": "/a/b", "v1/a/": "/v1/a", "/a/*": "/a/*", "/": "/", "*": "/*"} {
		got, err := ParseRoute(text)
		require.NoError(t, err)
		require.Equal(t, want, got)
	}
	for _, text := range []string{"", "POST /a", "http://127.0.0.1/a", "/a?b", "/a*", "/a/{id}", "/a/../b", "//", "/a/:id", `"/a"`} {
		_, err := ParseRoute(text)
		require.Error(t, err, text)
	}
}

func FuzzInternalFields(f *testing.F) {
	f.Add(`{"vllm_xargs":{"kv_transfer_params":Infinity,"a":1},"bootstrap_room":-Infinity}`)
	f.Add(upload("vllm_xargs", `{"kv_hints":1}`, "bootstrap_host", "a", "model", "m"))
	f.Fuzz(func(t *testing.T, body string) {
		if text, f := standardJSON([]byte(body)); f == nil {
			clean := gjson.Parse(withoutInternalFields(gjson.ParseBytes(text), maxNesting))
			require.True(t, json.Valid([]byte(clean.Raw)))
			for key := range clean.ForEach {
				require.False(t, internalField(key.Str))
			}
			require.Equal(t, clean.Raw, withoutInternalFields(clean, maxNesting))
		}
		clean, _, err := cleanForm([]byte(body), "x")
		if err != nil {
			return
		}
		parts := multipart.NewReader(bytes.NewReader(clean), "x")
		for part, err := parts.NextRawPart(); err == nil; part, err = parts.NextRawPart() {
			require.False(t, internalField(part.FormName()))
		}
	})
}

func TestPassingPostIsNotRepeatedAfterAReset(t *testing.T) {
	r := start(t, nil, policy.Plain, policy.Plain)
	for _, s := range r.engines {
		s.fail(func(w http.ResponseWriter, _ *http.Request) {
			conn, _, _ := http.NewResponseController(w).Hijack()
			_ = conn.(*net.TCPConn).SetLinger(0)
			_ = conn.Close()
		})
	}
	r.refused(r.do("POST", "/v1/rerank", "{}"), http.StatusBadGateway, "connection_failed")
	_, total := r.received()
	require.Equal(t, 1, total)
}

func TestNamedRouteKeepsTheEncodingOfItsBody(t *testing.T) {
	r := start(t, func(c *Config) { c.PassRoutes = []Route{"/upload"} }, policy.Plain)
	r.engines[0].fail(echo)
	require.Equal(t, http.StatusAccepted, r.do("POST", "/upload", "\x1f\x8b", "Content-Encoding", "gzip").StatusCode)
	require.Equal(t, "gzip", r.engines[0].requests()[0].header.Get("Content-Encoding"))
}
