package flight

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/internal/base/ops"
)

func some() *Recorder {
	r := recorder(3, 0)
	g := world(r, 4)
	for i := range uint64(500) {
		g.End(g.Begin(reduce(i), 1, 1), ops.OK, 1, 2)
	}
	return r
}

func TestDumpToAnUnusableDirectory(t *testing.T) {
	r := some()
	file := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	for dir, want := range map[string]error{file: unix.ENOTDIR, filepath.Join(file, "x"): unix.ENOTDIR, "/proc/self/serry": unix.ENOENT, "/proc/self": nil} {
		_, err := r.State().Dump(dir, "")
		require.ErrorContains(t, err, "rank 3 cannot write its flight recorder dump to "+dir)
		if want != nil {
			require.ErrorIs(t, err, want)
		}
	}
	if os.Geteuid() != 0 { // root ignores permissions
		dir := t.TempDir()
		require.NoError(t, os.Chmod(dir, 0o500))
		_, err := r.State().Dump(dir, "")
		require.ErrorIs(t, err, unix.EACCES)
		require.Empty(t, files(t, dir))
	}
}

// A dump that fails halfway leaves the earlier files, and nothing else.
func TestDumpFailsHalfWay(t *testing.T) {
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, "b"), []byte("old"), 0o600))
	full := errors.New("full")
	ok := func(w io.Writer) error { _, err := io.WriteString(w, "new"); return err }
	_, err := dump(dir, []file{{"a", ok}, {"b", func(w io.Writer) error { _ = ok(w); return full }}})
	require.ErrorIs(t, err, full)
	require.Equal(t, []string{"b"}, files(t, dir))

	require.NoError(t, os.Mkdir(filepath.Join(dir, "c"), 0o700)) // a directory cannot be replaced by a file, so the dump fails here
	_, err = dump(dir, []file{{"a", ok}, {"c", ok}})
	require.Error(t, err)
	require.Equal(t, []string{"b", "c"}, files(t, dir))
	old, err := os.ReadFile(filepath.Join(dir, "b"))
	require.NoError(t, err)
	require.Equal(t, "old", string(old))
}

func TestDumpToAFullDisk(t *testing.T) {
	dir := t.TempDir()
	if err := unix.Mount("none", dir, "tmpfs", 0, "size=64k"); err != nil {
		t.Skipf("cannot mount a small file system: %v", err)
	}
	defer func() { require.NoError(t, unix.Unmount(dir, 0)) }()
	_, err := some().State().Dump(dir, "")
	require.ErrorIs(t, err, unix.ENOSPC)
	require.ErrorContains(t, err, "check free space")
	require.Empty(t, files(t, dir))
}

func TestPrune(t *testing.T) {
	dir := t.TempDir()
	at := time.Now().Add(-time.Hour)
	for i := range 5 {
		d := filepath.Join(dir, fmt.Sprintf("world-%d", i))
		_, err := some().State().Dump(d, "")
		require.NoError(t, err)
		if i == 1 {
			require.NoError(t, os.WriteFile(filepath.Join(d, "mine"), nil, 0o600))
		}
		require.NoError(t, os.Chtimes(d, at, at.Add(time.Duration(i)*time.Minute)))
	}
	require.NoError(t, os.Mkdir(filepath.Join(dir, "other"), 0o700))
	Prune(dir, "world-*", 2)
	require.Equal(t, []string{"other", "world-1", "world-3", "world-4"}, files(t, dir))
	require.Equal(t, []string{"mine"}, files(t, filepath.Join(dir, "world-1")))
	require.Len(t, files(t, filepath.Join(dir, "world-3")), 2)
}
