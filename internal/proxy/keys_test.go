package proxy

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"

	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/proxy/policy"
)

func keyFile(t *testing.T, text string, log *slog.Logger) *keyfile.File[keyfile.Keys] {
	path := filepath.Join(t.TempDir(), "keys")
	require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
	keys, err := keyfile.APIKeys(path, log)
	require.NoError(t, err)
	return keys
}

func TestKeys(t *testing.T) {
	var log bytes.Buffer
	logger := slog.New(slog.NewTextHandler(&log, nil))
	clients := keyFile(t, "\ufeff# who\r\nsecret-a  # first\r\n\r\n\tsecret-b", logger)
	engines := keyFile(t, "secret-e\n", nil)
	r := start(t, func(c *Config) {
		c.ClientKeys, c.EngineKey, c.Log = clients, engines, logger
	}, policy.Plain)
	for _, header := range [][]string{nil, {"Authorization", "Bearer secret-c"}, {"Authorization", "secret-a"}, {"X-Api-Key", "# who"}} {
		for _, a := range apis {
			r.refused(r.do("POST", a.path, whole, header...), http.StatusUnauthorized, "invalid_api_key")
		}
		r.refused(r.do("GET", "/v1/models", "", header...), http.StatusUnauthorized, "invalid_api_key")
		r.refused(r.do("GET", "/v1/responses/a", "", header...), http.StatusUnauthorized, "invalid_api_key")
	}
	require.Empty(t, r.engines[0].requests())
	require.Equal(t, "*", r.post(whole, "Origin", "http://127.0.0.1").Header.Get("Access-Control-Allow-Origin"))
	require.Equal(t, http.StatusOK, r.do("GET", "/readyz", "").StatusCode)

	r.served(r.post(whole, "Authorization", "bearer secret-a"))
	r.served(r.post(whole, "X-Api-Key", "secret-b"))
	for _, got := range r.engines[0].requests() {
		require.Equal(t, []string{"Bearer secret-e", ""}, []string{got.header.Get("Authorization"), got.header.Get("X-Api-Key")})
	}

	replace := func(text string) { rewrite(t, clients, text) }
	replace("secret-c\n")
	r.refused(r.post(whole, "X-Api-Key", "secret-b"), http.StatusUnauthorized, "invalid_api_key")
	replace("secret-d secret-f\n")
	r.served(r.post(whole, "X-Api-Key", "secret-c"))
	r.engines[0].fail(answer(http.StatusUnauthorized, jsonType, `{"error":"Unauthorized"}`))
	r.refused(r.post(whole, "X-Api-Key", "secret-c"), http.StatusBadGateway, "engine_key")
	for _, halfWritten := range []string{"", "# who\n"} {
		replace(halfWritten)
		r.refused(r.post(whole, "X-Api-Key", "secret-c"), http.StatusBadGateway, "engine_key")
	}
	replace("\ufeff#secret-c # has left\r\n")
	r.refused(r.post(whole, "X-Api-Key", "secret-c"), http.StatusUnauthorized, "invalid_api_key")
	r.proxy.Close()
	require.Contains(t, log.String(), "using the new contents")
	require.Contains(t, log.String(), "line 1 is not a key")
	require.NotContains(t, log.String(), "secret-")
}

func TestTLS(t *testing.T) {
	source := httptest.NewTLSServer(nil) // for its certificate, and a client that trusts it
	defer source.Close()
	der, err := x509.MarshalPKCS8PrivateKey(source.TLS.Certificates[0].PrivateKey)
	require.NoError(t, err)
	cert, key := filepath.Join(t.TempDir(), "cert"), filepath.Join(t.TempDir(), "key")
	require.NoError(t, os.WriteFile(cert, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: source.Certificate().Raw}), 0o600))
	require.NoError(t, os.WriteFile(key, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), 0o600))
	_, err = keyfile.OpenTLS(key, cert, "", nil)
	require.ErrorContains(t, err, "must be a certificate and its key")

	r := start(t, func(c *Config) { c.Certificate, err = keyfile.OpenTLS(cert, key, "", nil) }, P, D)
	require.NoError(t, err)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	server := r.proxy.Server()
	defer server.Close()
	go func() { _ = server.ServeTLS(l, "", "") }()
	r.url = "https://" + l.Addr().String()
	for _, major := range []int{1, 2} {
		trusted := source.Client().Transport.(*http.Transport).TLSClientConfig.RootCAs
		r.client = &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: trusted}, ForceAttemptHTTP2: major == 2}}
		defer r.client.CloseIdleConnections()
		got := r.post(streamed)
		r.served(got)
		require.Equal(t, major, got.ProtoMajor)
	}
}

func TestSpans(t *testing.T) {
	const traceID, client = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
	const header = "00-" + traceID + "-" + client + "-01"
	r := start(t, nil, P, D)
	r.served(r.post(whole, "Traceparent", header))
	require.Equal(t, header, r.engines[1].requests()[0].header.Get("Traceparent"))

	recorder := tracetest.NewSpanRecorder()
	r = start(t, func(c *Config) {
		c.Tracer = sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(recorder)).Tracer("")
	}, P, D)
	r.served(r.post(streamed, "Traceparent", header))
	r.until(func() bool { return len(recorder.Ended()) == 3 })
	spans := map[string]sdktrace.ReadOnlySpan{}
	for _, span := range recorder.Ended() {
		spans[span.Name()] = span
	}
	request := spans["POST /v1/completions"]
	require.Equal(t, client, request.Parent().SpanID().String())
	for i, name := range []string{"prefill", "decode"} {
		require.Equal(t, request.SpanContext().SpanID(), spans[name].Parent().SpanID())
		require.Equal(t, "00-"+traceID+"-"+spans[name].SpanContext().SpanID().String()+"-01", r.engines[i].requests()[0].header.Get("Traceparent"))
	}
}
