package hub

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/gofrs/flock"

	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/base/progress"
)

// lockStallTimeouts is how long another process may hold a file's lock without its download growing, in multiples of the stall timeout.
const lockStallTimeouts = 30

// fetcher brings the files of a model into the cache.
type fetcher struct {
	remote *remote
	cache  cache
	line   *progress.Line
}

// fetchModel downloads a revision, and returns its snapshot folder. All files come from the same commit as config.json.
func (f *fetcher) fetchModel(ctx context.Context, revision string, check Check) (string, error) {
	config, err := f.remote.stat(ctx, revision, configFile)
	if errors.Is(err, errNotFound) {
		return "", fmt.Errorf("no such model or folder: %w; check the name", err)
	} else if err != nil {
		return "", err
	}
	commit, dir := config.commit, f.cache.snapshot(config.commit)
	if err := f.fetch(ctx, config); err != nil {
		return "", err
	}
	if err := check(dir); err != nil {
		return "", err
	}
	tokenizer, err := f.remote.stat(ctx, commit, tokenizerFile)
	if err != nil {
		return "", err
	}
	files := []remoteFile{tokenizer}
	for _, name := range optionalFiles {
		file, err := f.remote.stat(ctx, commit, name)
		if err == nil {
			files = append(files, file)
		} else if !errors.Is(err, errNotFound) {
			return "", err
		} else if err := f.cache.markAbsent(commit, name); err != nil {
			return "", f.explain(err)
		}
	}
	weights, err := f.statWeights(ctx, commit)
	if err != nil {
		return "", err
	}
	return dir, f.fetch(ctx, append(files, weights...)...)
}

func (f *fetcher) statWeights(ctx context.Context, commit string) ([]remoteFile, error) {
	single, err := f.remote.stat(ctx, commit, weightsFile)
	if !errors.Is(err, errNotFound) {
		return []remoteFile{single}, err
	}
	index, err := f.remote.stat(ctx, commit, indexFile)
	if errors.Is(err, errNotFound) {
		return nil, fmt.Errorf("it has neither %s nor %s; only safetensors weights are supported", weightsFile, indexFile)
	} else if err != nil {
		return nil, err
	}
	if err := f.fetch(ctx, index); err != nil {
		return nil, err
	}
	names, err := readShards(f.cache.snapshot(commit))
	if err != nil {
		return nil, err
	}
	shards := make([]remoteFile, len(names))
	for i, name := range names {
		if shards[i], err = f.remote.stat(ctx, commit, name); err != nil {
			return nil, err
		}
	}
	return shards, nil
}

// fetch puts files into their snapshot, after checking that the disk has room for all of them.
func (f *fetcher) fetch(ctx context.Context, files ...remoteFile) error {
	for _, dir := range []string{f.cache.blob(""), f.cache.locks} {
		if err := os.MkdirAll(dir, 0o777); err != nil {
			return f.explain(err)
		}
	}
	var missing []remoteFile
	var need int64
	for _, file := range files {
		if f.inSnapshot(file) {
			continue
		}
		missing = append(missing, file)
		if !file.isAt(f.cache.blob(file.etag)) {
			need += max(0, file.size-f.partialBytes(file))
		}
	}
	var fs syscall.Statfs_t
	if syscall.Statfs(f.cache.dir, &fs) == nil && fs.Blocks > 0 { // some network file systems report a size of 0
		if free := int64(fs.Bavail) * int64(fs.Bsize); free < need {
			return f.explain(fmt.Errorf("%w: the download needs %s, and %s are free", syscall.ENOSPC, bytesize.Text(need), bytesize.Text(free)))
		}
	}
	for _, file := range missing {
		if err := f.fetchLocked(ctx, file); err != nil {
			return f.explain(err)
		}
	}
	return nil
}

func (f *fetcher) inSnapshot(file remoteFile) bool {
	path := filepath.Join(f.cache.snapshot(file.commit), file.name)
	return file.isAt(path) && checkFile(path) == nil
}

func (f *fetcher) fetchLocked(ctx context.Context, file remoteFile) error {
	lock := flock.New(f.cache.lock(file.etag), flock.SetPermissions(0o664))
	defer lock.Close()
	if err := f.acquire(ctx, lock, file); err != nil {
		return err
	}
	if f.inSnapshot(file) { // another process had the lock, and has finished
		return nil
	}
	if blob := f.cache.blob(file.etag); !file.isAt(blob) || !hasChecksum(blob, file) {
		d := download{remote: f.remote, file: file, line: f.line}
		if err := d.saveAs(ctx, blob); err != nil {
			return err
		}
	}
	return f.cache.link(file)
}

// acquire waits for the lock of a file for as long as the process that holds it makes progress.
func (f *fetcher) acquire(ctx context.Context, lock *flock.Flock, file remoteFile) error {
	patience := lockStallTimeouts * f.remote.stallTimeout
	seen, changed := int64(-1), time.Now()
	for {
		if ok, err := lock.TryLock(); ok || err != nil {
			return err
		}
		if n := f.partialBytes(file); n != seen {
			seen, changed = n, time.Now()
		} else if time.Since(changed) > patience {
			return fmt.Errorf("another process holds %s, and its download of %s has not advanced for %v; stop that process", lock.Path(), file.name, patience)
		}
		f.line.Say("waiting for another process that is downloading %s (%s of %s)", file.name, bytesize.Text(seen), bytesize.Text(file.size))
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(100 * time.Millisecond):
		}
	}
}

// partialBytes returns the size of the largest unfinished download of a file. That includes huggingface_hub's, which are named
// ETAG.RANDOM.incomplete.
func (f *fetcher) partialBytes(file remoteFile) (n int64) {
	entries, _ := os.ReadDir(f.cache.blob(""))
	for _, e := range entries {
		if ok, _ := filepath.Match(file.etag+"*"+partialSuffix, e.Name()); ok {
			if info, err := e.Info(); err == nil {
				n = max(n, info.Size())
			}
		}
	}
	return n
}

// explain adds advice to errors of the cache's file system.
func (f *fetcher) explain(err error) error {
	switch {
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		return fmt.Errorf("the disk of %s is full (%w); free some space or set HF_HOME to a folder on another disk", f.cache.root, err)
	case errors.Is(err, os.ErrPermission), errors.Is(err, syscall.EROFS), errors.Is(err, syscall.ENOTDIR):
		return fmt.Errorf("cannot write to the cache (%w); set HF_HOME to a writable folder", err)
	}
	return err
}
