package transfer_test

import (
	"crypto/tls"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device/rdma"
	"github.com/serry-project/serry/device/rdma/rdmatest"
	ports "github.com/serry-project/serry/internal/transport/rails"
	"github.com/serry-project/serry/transfer"
)

// simulateRDMA gives this process one simulated adapter, of which nothing may be left at the end.
func simulateRDMA(t *testing.T) (*rdmatest.Network, *rdmatest.Adapter) {
	n := &rdmatest.Network{Timeout: 20 * time.Millisecond}
	a := n.NewAdapter(rdma.Port{Device: "sim0", Number: 1, Fabric: rdma.InfiniBand})
	rdmatest.Install(t, &ports.Discover, a)
	t.Cleanup(func() { require.Equal(t, rdmatest.Usage{Bytes: a.Usage().Bytes}, a.Usage()) })
	return n, a
}

func openOnOwnHost(t testing.TB, cfg transfer.Config) *transfer.Engine {
	t.Setenv("SERRY_SOCKET_DIR", t.TempDir())
	return open(t, cfg)
}

func TestChoiceOfRDMA(t *testing.T) {
	_, adapter := simulateRDMA(t)
	for _, c := range []struct {
		open          func(testing.TB, transfer.Config) *transfer.Engine
		first, second transfer.Config
		want          []string
	}{
		{open, transfer.Config{}, transfer.Config{}, []string{"cma", "shm"}},
		{open, transfer.Config{Links: "rdma"}, transfer.Config{}, []string{"rdma"}},
		{openOnOwnHost, transfer.Config{}, transfer.Config{}, []string{"rdma"}},
		{openOnOwnHost, transfer.Config{Devices: "none"}, transfer.Config{}, []string{"tcp"}},
		{openOnOwnHost, transfer.Config{}, transfer.Config{Links: "tcp"}, []string{"tcp"}},
	} {
		e, target := c.open(t, c.first), c.open(t, c.second)
		memory, local, before := random(1, 3<<20), make([]byte, 3<<20), adapter.Usage().Bytes
		register(t, target, memory)
		register(t, e, local)
		p, key := connect(t, e, target.Addr())
		require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, key, local), plain))
		require.Equal(t, digest(memory), digest(local))
		require.Contains(t, c.want, p.Transport())
		require.Equal(t, c.want[0] == "rdma", adapter.Usage().Bytes-before >= len(local))
	}
	_, err := transfer.Open(t.Context(), transfer.Config{Links: "rdma", TLS: new(tls.Config)})
	require.ErrorContains(t, err, "not encrypted")
	_, err = transfer.Open(t.Context(), transfer.Config{Links: "rdma", Devices: "none"})
	require.ErrorIs(t, err, transfer.ErrInvalid)
	require.ErrorContains(t, err, "RDMA is forced")
}

func TestEncryptionKeepsRDMAAndWarnsOnce(t *testing.T) {
	simulateRDMA(t)
	t.Setenv("SERRY_ENCRYPT", "on")
	var log strings.Builder
	cfg := transfer.Config{Secret: strings.Repeat("s", 32), Log: slog.New(slog.NewTextHandler(&log, nil))}
	e, target := openOnOwnHost(t, cfg), openOnOwnHost(t, cfg)
	memory, local := random(1, 3<<20), make([]byte, 3<<20)
	register(t, target, memory)
	register(t, e, local)
	p, key := connect(t, e, target.Addr())
	require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, key, local), plain))
	require.Equal(t, digest(memory), digest(local))
	require.Equal(t, "rdma", p.Transport())
	require.NoError(t, errors.Join(e.Close(), target.Close()))
	require.Equal(t, 1, strings.Count(log.String(), "that traffic is not encrypted"))
}

func TestUnregisterStopsTheAdapter(t *testing.T) {
	network, _ := simulateRDMA(t)
	e, target := open(t, transfer.Config{Links: "rdma"}), open(t, transfer.Config{})
	register(t, target, random(1, 1<<20))
	local := make([]byte, 1<<20)
	own := register(t, e, local)
	p, key := connect(t, e, target.Addr())
	require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, key, local), plain))

	resume := network.Hold()
	b, err := p.Submit(one(transfer.Read, key, local), plain)
	require.NoError(t, err)
	time.Sleep(10 * time.Millisecond)
	require.NoError(t, e.Unregister(own))
	clear(local)
	resume()
	require.ErrorIs(t, b.Wait(t.Context()), transfer.ErrCanceled)
	require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, key, make([]byte, 100)), transfer.BatchOptions{UnregisteredLocal: true}))
	require.Equal(t, digest(make([]byte, len(local))), digest(local))
}

func TestMemoryThatCannotBePinned(t *testing.T) {
	_, adapter := simulateRDMA(t)
	adapter.Set(rdmatest.State{Memlock: 4 << 20})
	_, err := open(t, transfer.Config{Links: "rdma"}).Register(make([]byte, 8<<20), transfer.RegionOptions{})
	require.ErrorContains(t, err, "with sim0: the limit on locked memory is too low; raise it")
	require.Less(t, adapter.Usage().Pinned, 1<<20)

	e, target := openOnOwnHost(t, transfer.Config{}), openOnOwnHost(t, transfer.Config{})
	memory, local := random(1, 8<<20), make([]byte, 8<<20)
	register(t, target, memory)
	register(t, e, local)
	p, key := connect(t, e, target.Addr())
	require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, key, local), plain))
	require.Equal(t, digest(memory), digest(local))
	require.Equal(t, "tcp", p.Transport())
}

func TestRekeyPinsNothingAgain(t *testing.T) {
	_, adapter := simulateRDMA(t)
	e, target := open(t, transfer.Config{Links: "rdma"}), open(t, transfer.Config{})
	memory, local := random(1, 3<<20), make([]byte, 3<<20)
	register(t, target, memory)
	register(t, e, local)
	p, old := connect(t, e, target.Addr())
	require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, old, local), plain))
	adapter.Set(rdmatest.State{Memlock: 1})
	next, err := target.Rekey(old)
	require.NoError(t, err)
	require.ErrorIs(t, p.Transfer(t.Context(), one(transfer.Write, old, local), plain), transfer.ErrKey)
	clear(local)
	require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, next, local), plain))
	require.Equal(t, digest(memory), digest(local))
	_, err = target.Rekey(old)
	require.ErrorIs(t, err, transfer.ErrKey)
	require.NoError(t, target.Unregister(next))
}
