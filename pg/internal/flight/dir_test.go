package flight

import (
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestDefaultDirIsPrivate(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	try := func() error {
		_, err := dump(filepath.Join(DefaultDir(), "world"), []file{{"a", func(io.Writer) error { return nil }}})
		return err
	}
	elsewhere := t.TempDir()
	require.NoError(t, os.Symlink(elsewhere, DefaultDir()))
	require.ErrorContains(t, try(), "belongs to this user")
	require.NoDirExists(t, filepath.Join(elsewhere, "world"))

	require.NoError(t, os.Remove(DefaultDir()))
	require.NoError(t, try())
	info, err := os.Stat(DefaultDir())
	require.NoError(t, err)
	require.EqualValues(t, 0o700, info.Mode().Perm())

	require.NoError(t, os.Chmod(DefaultDir(), 0o777))
	require.ErrorContains(t, try(), "no other user can write")
	require.NoError(t, os.Chmod(DefaultDir(), 0o755))
	if os.Chown(DefaultDir(), os.Geteuid()+1, -1) == nil { // only root can change the owner
		require.ErrorContains(t, try(), "belongs to this user")
	}
}
