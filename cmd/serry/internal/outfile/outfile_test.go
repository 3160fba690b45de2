package outfile

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestFile(t *testing.T) {
	dir := t.TempDir()
	old, fresh := filepath.Join(dir, "old"), filepath.Join(dir, "fresh")
	require.NoError(t, os.WriteFile(old, []byte(strings.Repeat("old", 99)), 0o600))
	for _, name := range []string{old, fresh, "", "-"} { // as they were
		f, err := Open("--json", name)
		require.NoError(t, err)
		f.Discard()
	}
	require.Equal(t, []string{"old"}, ls(t, dir))
	require.Equal(t, strings.Repeat("old", 99), read(t, old))
	for _, name := range []string{old, fresh} {
		f, err := Open("--json", name)
		require.NoError(t, err)
		var out bytes.Buffer
		require.NoError(t, f.JSON(&out, 7))
		f.Discard() // which changes nothing any more
		require.Equal(t, "7\n", read(t, name))
		require.Zero(t, out.Len())
	}
	f, err := Open("--json", "-")
	require.NoError(t, err)
	var out bytes.Buffer
	require.NoError(t, f.JSON(&out, 7))
	require.Equal(t, "7\n", out.String())
	for _, bad := range []string{dir, filepath.Join(dir, "no", "x"), filepath.Join(old, "x")} {
		_, err := Open("--json", bad)
		require.ErrorContains(t, err, "--json: open "+bad)
	}
}

func TestDir(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "file")
	require.NoError(t, os.WriteFile(file, nil, 0o600))
	for _, good := range []string{dir, filepath.Join(dir, "to", "be", "made")} {
		require.NoError(t, Dir("--keep", good))
	}
	for _, bad := range []string{file, filepath.Join(file, "in", "it"), filepath.Join(dir, strings.Repeat("x", 300))} {
		require.ErrorContains(t, Dir("--keep", bad), "--keep "+bad)
	}
	require.Equal(t, []string{"file"}, ls(t, dir), "nothing is made")
}

func ls(t *testing.T, dir string) (names []string) {
	entries, err := os.ReadDir(dir)
	require.NoError(t, err)
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return names
}

func read(t *testing.T, file string) string {
	b, err := os.ReadFile(file)
	require.NoError(t, err)
	return string(b)
}
