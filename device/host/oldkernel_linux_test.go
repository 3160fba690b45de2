package host

import (
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// A kernel answers EINVAL for a seal that it does not know, as it does for this bit.
func TestUnknownSealIsSkipped(t *testing.T) {
	const unknown = 1 << 20
	fd, err := memfd("test")
	require.NoError(t, err)
	defer unix.Close(fd)
	require.NoError(t, addSeals(fd, unix.F_SEAL_SEAL|unknown, unknown))
	seals, err := unix.FcntlInt(uintptr(fd), unix.F_GET_SEALS, 0)
	require.NoError(t, err)
	require.NotZero(t, seals&unix.F_SEAL_SEAL)
}

func TestMissingBootID(t *testing.T) {
	missing := filepath.Join(t.TempDir(), "boot_id")
	require.NotEmpty(t, bootID(missing, "a"))
	require.Equal(t, bootID(missing, "a"), bootID(missing+"2", "a"))
	require.NotEqual(t, bootID(missing, "a"), bootID(missing, "b"))
}
