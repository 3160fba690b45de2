package source

import (
	"bytes"
	"crypto/sha1"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/examples/moe/internal/llm/llmtest"
	"github.com/serry-project/serry/internal/model/tokenizer/tokenizertest"
)

// serveAsHub serves a folder as every model of a hub, and points the environment at it and at an empty cache.
func serveAsHub(t *testing.T, dir string) {
	hub := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		data, err := os.ReadFile(filepath.Join(dir, path.Base(r.URL.Path)))
		if err != nil {
			http.NotFound(w, r)
			return
		}
		w.Header().Set("X-Repo-Commit", strings.Repeat("a", 40))
		w.Header().Set("ETag", fmt.Sprintf(`"%x"`, sha1.Sum(fmt.Appendf(nil, "blob %d\x00%s", len(data), data))))
		http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(data))
	}))
	t.Cleanup(hub.Close)
	for name, value := range map[string]string{
		"HF_HOME": t.TempDir(), "HF_ENDPOINT": hub.URL, "HF_HUB_ETAG_TIMEOUT": "60", "HF_HUB_DOWNLOAD_TIMEOUT": "60", "HF_TOKEN": "", "HF_TOKEN_PATH": "",
		"HF_HUB_CACHE": "", "HUGGINGFACE_HUB_CACHE": "", "HF_HUB_OFFLINE": "", "TRANSFORMERS_OFFLINE": "", "HUGGING_FACE_HUB_TOKEN": "",
	} {
		t.Setenv(name, value)
	}
}

func TestOpenDownloadsWhatTheCacheLacks(t *testing.T) {
	for _, shards := range []int{1, 2} {
		dir := t.TempDir()
		llmtest.WriteModel(t, dir, llmtest.Options{Shards: shards})
		tokenizertest.Write(t, dir)
		serveAsHub(t, dir)
		files, err := os.ReadDir(dir)
		require.NoError(t, err)
		first, err := Open(t.Context(), "org/tiny", nil)
		require.NoError(t, err, "with an empty cache")

		for _, chosen := range files {
			for _, alone := range []bool{false, true} { // the snapshot lacks this file, or has no other
				for _, f := range files {
					if (f == chosen) != alone {
						blob, err := filepath.EvalSymlinks(filepath.Join(first.Path, f.Name()))
						require.NoError(t, err)
						require.NoError(t, os.Remove(blob))
						if alone { // otherwise the link dangles
							require.NoError(t, os.Remove(filepath.Join(first.Path, f.Name())))
						}
					}
				}
				m, err := Open(t.Context(), "org/tiny", nil)
				require.NoError(t, err, "%s, alone: %v", chosen.Name(), alone)
				require.Equal(t, first.Config, m.Config)
				for _, f := range files {
					require.FileExists(t, filepath.Join(m.Path, f.Name()))
				}
			}
		}
	}
}

func TestOpenRefusesAnotherArchitectureBeforeItsWeights(t *testing.T) {
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, "config.json"), []byte(`{"model_type": "gpt2"}`), 0o666))
	serveAsHub(t, dir)
	_, err := Open(t.Context(), "org/tiny", nil)
	require.ErrorContains(t, err, `unsupported architecture "gpt2"`)
}
