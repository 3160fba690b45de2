package hub

import (
	"bytes"
	"crypto/sha1"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const (
	testName   = "org/tiny"
	testCommit = "0123456789abcdef0123456789abcdef01234567"
	testToken  = "hf_secret"
)

// mockHub serves one model as the hub does: small files through a relative redirect, and weights from a second host.
type mockHub struct {
	t        *testing.T
	hub, cdn *httptest.Server
	cache    cache
	files    map[string][]byte

	// serveWeights, if set, may answer a GET of the CDN in place of the mock, and reports whether it did.
	serveWeights func(w http.ResponseWriter, r *http.Request) bool

	mu       sync.Mutex
	requests int
	gets     []string // "NAME" or "NAME bytes=N-"
	tokens   map[string]string
}

func safetensors(size int, fill byte) []byte {
	header := fmt.Sprintf(`{"__metadata__":{"format":"pt"},"w":{"dtype":"U8","shape":[%d],"data_offsets":[0,%[1]d]}}`, size)
	file := append(binary.LittleEndian.AppendUint64(nil, uint64(len(header))), header...)
	return append(file, bytes.Repeat([]byte{fill}, size)...)
}

// newMockHub points the environment at a new mock and an empty cache.
func newMockHub(t *testing.T) *mockHub {
	m := &mockHub{t: t, tokens: map[string]string{}, files: map[string][]byte{
		configFile: []byte(`{"model_type": "tiny"}`), tokenizerFile: []byte(`{"model": {}}`), "tokenizer_config.json": []byte(`{}`),
		weightsFile: safetensors(barThreshold, 1), "pytorch_model.bin": []byte("not needed"),
	}}
	m.hub, m.cdn = httptest.NewServer(http.HandlerFunc(m.serveHub)), httptest.NewServer(http.HandlerFunc(m.serveCDN))
	t.Cleanup(m.hub.Close)
	t.Cleanup(m.cdn.Close)
	home := t.TempDir()
	m.cache = newCache(filepath.Join(home, "hub"), testName)
	for name, value := range map[string]string{
		"HF_HOME": home, "HF_ENDPOINT": m.hub.URL + "/", "HF_TOKEN": testToken, "HF_HUB_ETAG_TIMEOUT": "60", "HF_HUB_DOWNLOAD_TIMEOUT": "60",
		"HF_HUB_CACHE": "", "HUGGINGFACE_HUB_CACHE": "", "HF_HUB_OFFLINE": "", "TRANSFORMERS_OFFLINE": "", "HF_TOKEN_PATH": "", "HUGGING_FACE_HUB_TOKEN": "",
	} {
		t.Setenv(name, value)
	}
	return m
}

func (m *mockHub) etag(name string) string {
	if strings.HasSuffix(name, ".safetensors") {
		return fmt.Sprintf("%x", sha256.Sum256(m.files[name]))
	}
	return fmt.Sprintf("%x", sha1.Sum(fmt.Appendf(nil, "blob %d\x00%s", len(m.files[name]), m.files[name])))
}

func (m *mockHub) record(host string, r *http.Request, download string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.requests++
	m.tokens[host] = r.Header.Get("Authorization")
	if download != "" && r.Method == http.MethodGet {
		m.gets = append(m.gets, strings.TrimSpace(download+" "+r.Header.Get("Range")))
	}
}

// take returns the downloads and the number of all requests since the last call.
func (m *mockHub) take() (gets []string, requests int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	gets, requests, m.gets, m.requests = m.gets, m.requests, nil, 0
	return gets, requests
}

func (m *mockHub) serveHub(w http.ResponseWriter, r *http.Request) {
	if name, ok := strings.CutPrefix(r.URL.Path, "/small/"); ok {
		m.record("hub", r, name)
		w.Header().Set("ETag", `W/"`+m.etag(name)+`"`)
		http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(m.files[name]))
		return
	}
	m.record("hub", r, "")
	rest, ok := strings.CutPrefix(r.URL.Path, "/"+testName+"/resolve/")
	revision, name, _ := strings.Cut(rest, "/")
	w.Header().Set("X-Repo-Commit", testCommit)
	switch {
	case !ok:
		w.WriteHeader(http.StatusUnauthorized)
	case m.files[name] == nil || revision != "main" && revision != testCommit:
		w.WriteHeader(http.StatusNotFound)
	case strings.HasSuffix(name, ".safetensors"):
		w.Header().Set("X-Linked-Etag", `"`+m.etag(name)+`"`)
		w.Header().Set("X-Linked-Size", fmt.Sprint(len(m.files[name])))
		http.Redirect(w, r, m.cdn.URL+"/"+name, http.StatusFound)
	default:
		http.Redirect(w, r, "/small/"+name, http.StatusTemporaryRedirect)
	}
}

func (m *mockHub) serveCDN(w http.ResponseWriter, r *http.Request) {
	name := r.URL.Path[1:]
	m.record("cdn", r, name)
	if m.serveWeights == nil || !m.serveWeights(w, r) {
		http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(m.files[name]))
	}
}

// mustResolve resolves the model, and checks that its snapshot has the named files.
func (m *mockHub) mustResolve(names ...string) string {
	m.t.Helper()
	dir, err := Resolve(m.t.Context(), testName, nil)
	require.NoError(m.t, err)
	for _, name := range append(names, configFile, tokenizerFile) {
		got, err := os.ReadFile(filepath.Join(dir, name))
		require.NoError(m.t, err)
		require.True(m.t, bytes.Equal(m.files[name], got), name)
	}
	return dir
}

func (m *mockHub) mustFail(want ...string) {
	m.t.Helper()
	_, err := Resolve(m.t.Context(), testName, nil)
	for _, w := range want {
		require.ErrorContains(m.t, err, w)
	}
	require.NotContains(m.t, err.Error(), testToken)
}

// writePartial leaves an unfinished download of the weights.
func (m *mockHub) writePartial(data []byte) {
	require.NoError(m.t, os.MkdirAll(m.cache.blob(""), 0o777))
	require.NoError(m.t, os.WriteFile(m.cache.blob(m.etag(weightsFile))+partialSuffix, data, 0o666))
}
