package pg

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/rendezvous"
)

// The directory that SERRY_TAPE names is created.
func TestTapeFromEnv(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "to", "be", "made")
	t.Setenv("RANK", "0")
	t.Setenv("WORLD_SIZE", "1")
	t.Setenv("SERRY_RENDEZVOUS", "file://"+t.TempDir())
	t.Setenv("SERRY_TAPE", dir)
	cfg, err := FromEnv(t.Context())
	require.NoError(t, err)
	require.NoError(t, cfg.Store.Close())
	require.NoError(t, cfg.Tape.(*os.File).Close())
	files, err := filepath.Glob(filepath.Join(dir, "rank0.*.tape"))
	require.NoError(t, err)
	require.Len(t, files, 1)
}

// Other programs' variables do not make a rank fail unless it needs them.
func TestForeignVariables(t *testing.T) {
	t.Setenv("SERRY_LOG", "off")
	t.Setenv("SERRY_RENDEZVOUS_SERVICE_HOST", "127.0.0.1")
	t.Setenv("MASTER_ADDR", "::1")
	t.Setenv("MASTER_PORT", "tcp://127.0.0.1:29500")
	t.Setenv("LOCAL_RANK", "-1")
	t.Setenv("TORCH_NCCL_TRACE_BUFFER_SIZE", "20000000")
	cfg, err := Settings(0)
	require.NoError(t, err)
	require.Equal(t, maxOperations, cfg.Operations)
	require.Equal(t, routable("[::1]:1"), cfg.Via)
}

// The interface is chosen by the route to the store that is actually used, and not by MASTER_ADDR.
func TestViaIsTheRendezvous(t *testing.T) {
	server, err := rendezvous.Listen(t.Context(), "127.0.0.1:0", nil)
	require.NoError(t, err)
	defer server.Close()
	t.Setenv("RANK", "0")
	t.Setenv("WORLD_SIZE", "1")
	t.Setenv("MASTER_ADDR", "127.0.0.2")
	t.Setenv("SERRY_RENDEZVOUS", server.URL())
	cfg, err := FromEnv(t.Context())
	require.NoError(t, err)
	require.NoError(t, cfg.Store.Close())
	require.Equal(t, server.Addr(), cfg.Via)
}
