package hub

import (
	"crypto/rand"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

var commitPattern = regexp.MustCompile(`^[0-9a-f]{40}$`)

// cache is the part of the Hugging Face cache that belongs to one model:
//
//	models--OWNER--NAME/blobs/ETAG               the content of a file
//	models--OWNER--NAME/snapshots/COMMIT/FILE    a relative symlink to its blob
//	models--OWNER--NAME/refs/REVISION            the commit of a branch or tag
//	models--OWNER--NAME/.no_exist/COMMIT/FILE    marks a file that the commit does not have
//	.locks/models--OWNER--NAME/ETAG.lock         flock, held while the blob is written
type cache struct{ root, dir, locks string }

func newCache(root, name string) cache {
	folder := "models--" + strings.ReplaceAll(name, "/", "--")
	return cache{root, filepath.Join(root, folder), filepath.Join(root, ".locks", folder)}
}

func (c cache) blob(etag string) string       { return filepath.Join(c.dir, "blobs", etag) }
func (c cache) lock(etag string) string       { return filepath.Join(c.locks, etag+".lock") }
func (c cache) snapshot(commit string) string { return filepath.Join(c.dir, "snapshots", commit) }
func (c cache) ref(revision string) string    { return filepath.Join(c.dir, "refs", revision) }
func (c cache) absent(commit, name string) string {
	return filepath.Join(c.dir, ".no_exist", commit, name)
}

// commit returns the cached commit of a revision, or "".
func (c cache) commit(revision string) string {
	if commitPattern.MatchString(revision) {
		return revision
	}
	text, _ := os.ReadFile(c.ref(revision))
	return commitPattern.FindString(strings.TrimSpace(string(text)))
}

// lookup returns the snapshot folder of a revision, or why it cannot be used. complete is true if each optional file is either present or
// known not to exist.
func (c cache) lookup(revision string) (dir string, complete bool, err error) {
	commit := c.commit(revision)
	if commit == "" {
		return "", false, fmt.Errorf("it is not in the cache at %s", c.root)
	}
	dir = c.snapshot(commit)
	needed := []string{weightsFile}
	if !exists(filepath.Join(dir, weightsFile)) && exists(filepath.Join(dir, indexFile)) {
		if needed, err = readShards(dir); err != nil {
			return "", false, err
		}
	}
	needed = append(needed, configFile, tokenizerFile)
	complete = true
	for _, name := range optionalFiles {
		if exists(filepath.Join(dir, name)) {
			needed = append(needed, name)
		} else if !exists(c.absent(commit, name)) {
			complete = false
		}
	}
	for _, name := range needed {
		if err := checkFile(filepath.Join(dir, name)); err != nil {
			return "", false, err
		}
	}
	return dir, complete, nil
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// isAt reports whether the file at path has f's full size.
func (f remoteFile) isAt(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.Size() == f.size
}

// link makes a blob appear in its snapshot, as a symlink. If the file system has no symlinks, it moves the blob there.
func (c cache) link(f remoteFile) error {
	path := filepath.Join(c.snapshot(f.commit), f.name)
	target, err := filepath.Rel(filepath.Dir(path), c.blob(f.etag))
	if err != nil {
		return err
	}
	return replace(path, func(temp string) error {
		if os.Symlink(target, temp) == nil {
			return nil
		}
		return os.Rename(c.blob(f.etag), temp)
	})
}

func (c cache) setRef(revision, commit string) error {
	if c.commit(revision) == commit {
		return nil
	}
	return replace(c.ref(revision), func(temp string) error { return os.WriteFile(temp, []byte(commit), 0o666) })
}

func (c cache) markAbsent(commit, name string) error {
	return replace(c.absent(commit, name), func(temp string) error { return os.WriteFile(temp, nil, 0o666) })
}

// replace creates a file atomically, because readers of the cache take no lock.
func replace(path string, create func(temp string) error) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o777); err != nil {
		return err
	}
	temp := path + "." + rand.Text() + ".tmp"
	defer os.Remove(temp)
	if err := create(temp); err != nil {
		return err
	}
	return os.Rename(temp, path)
}
