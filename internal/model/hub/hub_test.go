package hub

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/gofrs/flock"
	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/knob"
)

func TestDownloadAndReuse(t *testing.T) {
	m := newMockHub(t)
	var bar bytes.Buffer
	dir, err := Resolve(t.Context(), testName, &bar)
	require.NoError(t, err)
	require.Contains(t, bar.String(), "model.safetensors [################] 100% 1 MiB/1 MiB")
	gets, _ := m.take()
	require.Equal(t, []string{configFile, tokenizerFile, "tokenizer_config.json", weightsFile}, gets)
	require.Equal(t, map[string]string{"hub": "Bearer " + testToken, "cdn": ""}, m.tokens)

	model := filepath.Join(os.Getenv("HF_HOME"), "hub/models--org--tiny")
	require.Equal(t, model+"/snapshots/"+testCommit, dir)
	target, err := os.Readlink(filepath.Join(dir, weightsFile))
	require.NoError(t, err)
	require.Equal(t, "../../blobs/"+m.etag(weightsFile), target)
	ref, err := os.ReadFile(model + "/refs/main")
	require.NoError(t, err)
	require.Equal(t, testCommit, string(ref))
	require.FileExists(t, model+"/../.locks/models--org--tiny/"+m.etag(weightsFile)+".lock")

	require.Equal(t, dir, m.mustResolve(weightsFile))
	_, requests := m.take()
	require.Zero(t, requests)
}

func TestShards(t *testing.T) {
	m := newMockHub(t)
	delete(m.files, weightsFile)
	m.mustFail("only safetensors weights are supported")
	m.files[indexFile] = []byte(`{"weight_map": {"a": "../../x.safetensors"}}`)
	m.mustFail("is not a .safetensors file inside the model folder")

	m.files[indexFile] = []byte(`{"weight_map": {"a": "1.safetensors", "b": "sub/2 #.safetensors", "c": "1.safetensors"}}`)
	m.files["1.safetensors"] = safetensors(10, 1)
	m.mustFail("sub/2 #.safetensors", "not found")
	m.files[indexFile] = []byte(`{"weight_map": {"a": "1.safetensors", "b": "sub/2.safetensors"}}`)
	m.files["sub/2.safetensors"] = safetensors(10, 2)
	m.mustResolve(indexFile, "1.safetensors", "sub/2.safetensors")
	t.Setenv("HF_HUB_OFFLINE", "1")
	m.mustResolve("sub/2.safetensors")
}

func TestCheckRunsBeforeOtherDownloads(t *testing.T) {
	m := newMockHub(t)
	unknown := errors.New("unknown architecture")
	check := func(dir string) error {
		require.FileExists(t, filepath.Join(dir, configFile))
		return unknown
	}
	_, err := Resolve(t.Context(), testName, nil, check)
	require.ErrorIs(t, err, unknown)
	gets, _ := m.take()
	require.Equal(t, []string{configFile}, gets)

	for _, name := range []string{m.mustResolve(), testName} {
		_, err = Resolve(t.Context(), name, nil, check)
		require.ErrorIs(t, err, unknown)
	}
}

func TestWithoutNetwork(t *testing.T) {
	m := newMockHub(t)
	t.Setenv("HF_HUB_OFFLINE", "1")
	m.mustFail("not in the cache", "HF_HUB_OFFLINE")
	_, requests := m.take()
	require.Zero(t, requests)
	t.Setenv("HF_HUB_OFFLINE", "0")
	m.mustResolve()

	// A snapshot of huggingface_hub does not say which files do not exist.
	require.NoError(t, os.RemoveAll(filepath.Join(m.cache.dir, ".no_exist")))
	down := newMockHub(t)
	down.hub.Config.Handler = http.HandlerFunc(func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) })
	down.mustFail("not in the cache", "cannot be reached", "check the network")
	t.Setenv("HF_HUB_CACHE", m.cache.root)
	m.mustResolve(weightsFile)
}

func TestHubThatNeverAnswers(t *testing.T) {
	m := newMockHub(t)
	m.hub.Config.Handler = http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() })
	t.Setenv("HF_HUB_ETAG_TIMEOUT", "0.05")
	m.mustFail("no answer within 50ms")
}

func TestNames(t *testing.T) {
	m := newMockHub(t)
	dir := m.mustResolve()
	for _, name := range []string{" org/tiny\n", "https://huggingface.co/org/tiny/tree/main", "hf.co/org/tiny/", "org/tiny@" + testCommit, dir} {
		got, err := Resolve(t.Context(), name, nil)
		require.NoError(t, err)
		require.Equal(t, dir, got)
	}
	for name, want := range map[string]string{
		"org/other": "check the model's name", "org/tiny@v2": "no such model", t.TempDir(): "is not a model folder",
		"": "neither", "./missing": "neither", "a/b/c": "neither", "org/tiny@a/../../b": "neither", "org--tiny": "neither",
	} {
		_, err := Resolve(t.Context(), name, nil)
		require.ErrorContains(t, err, want, name)
	}
}

func TestResume(t *testing.T) {
	for name, c := range map[string]struct {
		damaged, noRanges bool
		want              []string
	}{
		"intact":    {want: []string{weightsFile + " bytes=1000-"}},
		"damaged":   {damaged: true, want: []string{weightsFile + " bytes=1000-", weightsFile}},
		"no ranges": {noRanges: true, want: []string{weightsFile + " bytes=1000-"}},
	} {
		t.Run(name, func(t *testing.T) {
			m := newMockHub(t)
			part := slices.Clone(m.files[weightsFile][:1000])
			if c.damaged {
				part[999]++
			}
			m.writePartial(part)
			m.serveWeights = func(_ http.ResponseWriter, r *http.Request) bool {
				if c.noRanges {
					r.Header.Del("Range")
				}
				return false
			}
			m.mustResolve(weightsFile)
			gets, _ := m.take()
			require.Equal(t, c.want, gets[3:])
		})
	}
}

func TestTruncatedResponseIsResumed(t *testing.T) {
	m := newMockHub(t)
	m.serveWeights = func(w http.ResponseWriter, r *http.Request) bool {
		first := r.Header.Get("Range") == ""
		if first {
			w.Write(m.files[weightsFile][:5000])
		}
		return first
	}
	m.mustResolve(weightsFile)
	gets, _ := m.take()
	require.Equal(t, []string{weightsFile, weightsFile + " bytes=5000-"}, gets[3:])
}

// withoutWeights fills the cache with all but the weights, so that a short timeout affects nothing else.
func (m *mockHub) withoutWeights() {
	m.mustResolve()
	require.NoError(m.t, os.Remove(m.cache.blob(m.etag(weightsFile))))
	m.take()
}

func TestStalledDownload(t *testing.T) {
	m := newMockHub(t)
	m.serveWeights = func(w http.ResponseWriter, r *http.Request) bool {
		if r.Header.Get("Range") == "" {
			return false
		}
		w.WriteHeader(http.StatusPartialContent)
		w.(http.Flusher).Flush()
		<-r.Context().Done()
		return true
	}
	m.withoutWeights()
	m.writePartial(m.files[weightsFile][:2000])
	t.Setenv("HF_HUB_DOWNLOAD_TIMEOUT", "0.05")
	m.mustFail("model.safetensors stopped at 1.95 KiB of 1 MiB", "no data arrived for 50ms", "resume")
	require.FileExists(t, m.cache.blob(m.etag(weightsFile))+partialSuffix)
}

func TestWrongChecksum(t *testing.T) {
	m := newMockHub(t)
	m.serveWeights = func(w http.ResponseWriter, _ *http.Request) bool {
		w.Write(safetensors(barThreshold, 2))
		return true
	}
	m.mustFail("model.safetensors does not match its checksum")
	require.NoFileExists(t, m.cache.blob(m.etag(weightsFile)))
}

func TestTruncatedFileInCache(t *testing.T) {
	for _, name := range []string{weightsFile, tokenizerFile} {
		m := newMockHub(t)
		require.NoError(t, os.Truncate(filepath.Join(m.mustResolve(), name), int64(len(m.files[name])-1)))
		m.take()
		t.Setenv("HF_HUB_OFFLINE", "1")
		m.mustFail(name + " is truncated")
		t.Setenv("HF_HUB_OFFLINE", "")
		m.mustResolve(name)
		gets, _ := m.take()
		require.Equal(t, []string{name}, gets)
	}
}

func TestFullDisk(t *testing.T) {
	t.Run("before the download", func(t *testing.T) {
		m := newMockHub(t)
		m.hub.Config.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("X-Repo-Commit", testCommit)
			w.Header().Set("ETag", "abc")
			w.Header().Set("X-Linked-Size", "1000000000000000000")
		})
		m.mustFail("is full", "the download needs 888 PiB", "HF_HOME")
	})
	t.Run("during the download", func(t *testing.T) {
		if !exists("/dev/full") {
			t.Skip("this system has no /dev/full")
		}
		m := newMockHub(t)
		m.withoutWeights()
		require.NoError(t, os.Symlink("/dev/full", m.cache.blob(m.etag(weightsFile))+partialSuffix))
		m.mustFail("is full", "no space left", "HF_HOME")
	})
}

func TestConcurrentCallsDownloadOnce(t *testing.T) {
	m := newMockHub(t)
	errs := make([]error, 4)
	var wg sync.WaitGroup
	for i := range errs {
		wg.Go(func() { _, errs[i] = Resolve(t.Context(), testName, nil) })
	}
	wg.Wait()
	require.NoError(t, errors.Join(errs...))
	gets, _ := m.take()
	require.Len(t, gets, 4)
}

func TestLockOfAnotherProcess(t *testing.T) {
	m := newMockHub(t)
	m.withoutWeights()
	lock := flock.New(m.cache.lock(m.etag(weightsFile)))
	require.NoError(t, lock.Lock())
	defer lock.Close()

	ctx, cancel := context.WithCancel(t.Context())
	_, err := Resolve(ctx, testName, cancelOnWrite(cancel)) // at "waiting for another process"
	require.ErrorIs(t, err, context.Canceled)

	t.Setenv("HF_HUB_DOWNLOAD_TIMEOUT", "0.001")
	m.mustFail("another process holds", lock.Path())
}

type cancelOnWrite func()

func (c cancelOnWrite) Write(p []byte) (int, error) {
	c()
	return io.Discard.Write(p)
}

func TestToken(t *testing.T) {
	m := newMockHub(t)
	for _, s := range knob.List() { // what "serry env" prints
		require.NotContains(t, s.Value, testToken)
	}
	t.Setenv("HF_TOKEN", testToken+"\nmore")
	m.mustFail("Authorization")
	t.Setenv("HF_TOKEN", "")
	require.NoError(t, os.WriteFile(filepath.Join(os.Getenv("HF_HOME"), "token"), []byte("saved\r\n"), 0o600))
	m.mustResolve()
	require.Equal(t, "Bearer saved", m.tokens["hub"])
}

func FuzzNamesStayInTheCache(f *testing.F) {
	f.Add("org/tiny@refs/pr/1", []byte(`{"weight_map": {"a": "b/c.safetensors"}}`))
	f.Add("tiny", safetensors(3, 1))
	f.Fuzz(func(t *testing.T, name string, file []byte) {
		if r, err := parseName(name); err == nil {
			c := newCache("/cache", r.name)
			require.Equal(t, "/cache", filepath.Dir(c.dir))
			require.True(t, strings.HasPrefix(c.ref(r.revision), c.dir+"/refs/"))
		}
		shards, _ := parseShards(file)
		for _, shard := range shards {
			require.True(t, filepath.IsLocal(shard))
		}
		if hasAllTensors(bytes.NewReader(file), int64(len(file))) {
			require.Greater(t, len(file), 8)
		}
	})
}
