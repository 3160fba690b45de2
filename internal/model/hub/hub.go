// Package hub finds a model by name in the Hugging Face cache, and downloads the files that it lacks.
//
// The cache has the layout and the locks of huggingface_hub, so each reuses the other's files. The variables HF_HOME,
// HF_HUB_CACHE, HF_ENDPOINT, HF_TOKEN, HF_TOKEN_PATH, HF_HUB_OFFLINE, HF_HUB_ETAG_TIMEOUT and HF_HUB_DOWNLOAD_TIMEOUT
// have their usual meaning. github.com/gomlx/go-huggingface is not used because it takes other locks and does not resume.
package hub

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/progress"
)

// refreshTimeout bounds the wait for the hub when the cache has a usable model that may lack optional files.
const refreshTimeout = 10 * time.Second

// Check inspects the config.json in a folder, and returns an error for a model that the caller cannot run.
type Check func(dir string) error

// Resolve returns a folder with a model's configuration, tokenizer and safetensors weights.
//
// A path that exists is returned as it is. Anything else is a name on the hub, "owner/model" or "owner/model@revision".
// A model that is complete in the cache is used without network access, even if the hub has a newer revision.
//
// The checks run on the folder as soon as it has config.json, before any other file is downloaded. A progress bar goes to
// w, which may be nil. An interrupted download resumes in the next call.
func Resolve(ctx context.Context, nameOrFolder string, w io.Writer, checks ...Check) (dir string, err error) {
	check := func(dir string) error {
		for _, c := range checks {
			if err := c(dir); err != nil {
				return err
			}
		}
		return nil
	}
	path := expandHome(nameOrFolder)
	if info, err := os.Stat(path); err == nil {
		if _, err := os.Stat(filepath.Join(path, configFile)); err != nil && info.IsDir() {
			return "", fmt.Errorf("%s is not a model folder: %w", path, err)
		}
		return path, check(path)
	}
	repo, err := parseName(nameOrFolder)
	if err != nil {
		return "", err
	}
	s, err := readSettings()
	if err != nil {
		return "", err
	}
	if dir, err = resolve(ctx, s, repo, progress.On(w), check); err != nil {
		return "", fmt.Errorf("model %s: %w", repo.name, err)
	}
	return dir, nil
}

func resolve(ctx context.Context, s settings, repo repo, line *progress.Line, check Check) (string, error) {
	c := newCache(s.cacheDir, repo.name)
	cached, complete, unusable := c.lookup(repo.revision)
	switch {
	case unusable == nil && (complete || s.offline):
		return cached, check(cached)
	case s.offline:
		return "", fmt.Errorf("%w, and HF_HUB_OFFLINE is set; unset it to download the model, or give a folder that exists", unusable)
	case unusable == nil:
		s.metadataTimeout = min(s.metadataTimeout, refreshTimeout)
	}
	r := newRemote(s, repo.name)
	defer r.client.CloseIdleConnections()
	defer line.Clear()
	f := fetcher{remote: r, cache: c, line: line}
	revision := repo.revision
	if unusable == nil {
		revision = filepath.Base(cached) // finish the cached commit, because a newer one would mean downloading new weights
	}
	dir, err := f.fetchModel(ctx, revision, check)
	switch {
	case err == nil:
		return dir, c.setRef(repo.revision, filepath.Base(dir))
	case ctx.Err() != nil:
		return "", context.Cause(ctx)
	case unusable == nil:
		if err := check(cached); err != nil {
			return "", err
		}
		line.Keep("using the cached copy of %s: %v", repo.name, err)
		return cached, nil
	case errors.Is(err, errUnreachable):
		return "", fmt.Errorf("%w, and %w; check the network and HF_ENDPOINT, or give a model folder", unusable, err)
	}
	return "", err
}

// repo is a model on the hub.
type repo struct{ name, revision string }

var namePattern = regexp.MustCompile(`^((?:\w[\w.-]{0,95}/)?\w[\w.-]{0,95})(?:@(\w[\w./-]{0,199}))?$`)

// parseName parses "owner/model" or "owner/model@revision". It also accepts the URL of the model's page.
func parseName(text string) (repo, error) {
	name := strings.TrimSpace(text)
	for _, prefix := range []string{"https://", "hf://", "huggingface.co/", "hf.co/"} {
		name = strings.TrimPrefix(name, prefix)
	}
	m := namePattern.FindStringSubmatch(strings.TrimSuffix(strings.TrimSuffix(name, "/"), "/tree/main"))
	if m == nil || strings.Contains(name, "..") || strings.Contains(m[1], "--") {
		return repo{}, fmt.Errorf("%q is neither an existing folder nor a model name of the form owner/model", text)
	}
	if m[2] == "" {
		m[2] = "main"
	}
	return repo{m[1], m[2]}, nil
}
