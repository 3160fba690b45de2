package flight

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
)

// DefaultDir returns the directory for dumps when the user has chosen none.
func DefaultDir() string { return filepath.Join(os.TempDir(), fmt.Sprintf("serry-%d", os.Getuid())) }

// makePrivate creates dir, or checks that only this user can write to it. Its name is predictable, and torch's analyser unpickles
// the files in it, so another user who controlled it could run code as this one.
func makePrivate(dir string) error {
	if err := os.Mkdir(dir, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	info, err := os.Lstat(dir)
	if err != nil {
		return err
	}
	if st, ok := info.Sys().(*syscall.Stat_t); !ok || !info.IsDir() || int(st.Uid) != os.Geteuid() || info.Mode()&0o022 != 0 {
		return fmt.Errorf("%s must be a directory that belongs to this user and that no other user can write to", dir)
	}
	return nil
}
