package master_test

import (
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/master"
)

func TestPeerOfAnotherVersionIsLoggedCountedAndListed(t *testing.T) {
	ctx := t.Context()
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	require.NoError(t, err)
	defer log.Close()
	m, err := master.Start(ctx, master.Config{Log: slog.New(slog.NewTextHandler(log, nil))})
	require.NoError(t, err)
	t.Cleanup(func() { _ = m.Close() })
	join(t, m, store.Config{Memory: 1 << 20}) // is not counted
	endpoint, err := peernet.Open(ctx, peernet.Config{Listen: []string{"127.0.0.1:0"}, Log: slog.New(slog.DiscardHandler)})
	require.NoError(t, err)
	defer endpoint.Close()
	cfg := protocol.Channel(keyfile.Secret{}, nil)
	cfg.Name, cfg.Info = "old owner", []byte{protocol.Version - 1}
	channel, err := endpoint.OpenChannel(cfg)
	require.NoError(t, err)
	peer, err := channel.Connect(ctx, m.Addr())
	require.NoError(t, err)
	for _, kind := range []peernet.Kind{protocol.StreamCalls, protocol.StreamOwner} {
		stream, err := peer.OpenStream(ctx, kind)
		require.NoError(t, err)
		_, _ = io.Copy(io.Discard, stream.Conn)
	}
	pool := m.Status()
	require.EqualValues(t, 2, pool.Counters.VersionRefusals)
	require.Len(t, pool.Refused, 1)
	require.Equal(t, []any{"old owner", 3}, []any{pool.Refused[0].Name, pool.Refused[0].Version})
	text, err := os.ReadFile(log.Name())
	require.NoError(t, err)
	require.Equal(t, 1, strings.Count(string(text), "its_version=3"), string(text))
}
