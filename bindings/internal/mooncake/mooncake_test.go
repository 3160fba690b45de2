package mooncake

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http/httptest"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/bindings/internal/mooncake/tcpproto"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/cma"
	"github.com/serry-project/serry/internal/cluster/metadata"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/transfer"
)

// The tests of bindings/mooncake cover the engine between processes, and against Mooncake itself.

func open(t *testing.T, name, server string) *Engine {
	e, err := Open(Config{Name: name, Metadata: server, Log: slog.New(slog.DiscardHandler)})
	require.NoError(t, err)
	t.Cleanup(e.Close)
	return e
}

// memory returns a page outside the Go heap, and its address.
func memory(t *testing.T) ([]byte, uint64) {
	b, err := syscall.Mmap(-1, 0, 4096, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_ANON|syscall.MAP_PRIVATE)
	require.NoError(t, err)
	t.Cleanup(func() { _ = syscall.Munmap(b) })
	return b, cma.Addr(b)
}

// roundTrip registers a new buffer at b, and has a write into it and read it back.
func roundTrip(t *testing.T, a, b *Engine, name string) {
	t.Helper()
	local, from := memory(t)
	_, to := memory(t)
	copy(local, "hello")
	require.NoError(t, b.Register([]uint64{to}, []uint64{4096}))
	note := tcpproto.Notification{Name: "n", Message: "m"}
	require.NoError(t, a.Transfer(&Batch{name, device.Write, []uint64{from}, []uint64{to + 100}, []uint64{5}, &note, 0}))
	require.Equal(t, []tcpproto.Notification{note}, b.Notifications())
	read := &Batch{name, device.Read, []uint64{from + 5}, []uint64{to + 101}, []uint64{4}, nil, 0}
	require.NoError(t, a.Transfer(read))
	require.Equal(t, "helloello", string(local[:9]))
	require.NoError(t, b.Unregister([]uint64{to}))
	require.Error(t, a.Transfer(read))
}

func TestNames(t *testing.T) {
	for _, c := range []struct {
		name     string
		wantPort bool
		want     string
	}{
		{"node", true, "node:0"}, {" node:80 ", false, "node:80"}, {"node:x", true, "[node:x]:0"}, {"[::1]:80", false, "[::1]:80"},
		{"[::1]", true, "[::1]:0"}, {"::1", true, "[::1]:0"}, {"fe80::1:8000", false, "[fe80::1:8000]:0"},
		{"fe80::1:8000", true, "[fe80::1]:8000"}, {"fe80::1%eth0:15234", true, "[fe80::1%eth0]:15234"}, {"::1:15234", false, "[::1]:15234"},
	} {
		require.Equal(t, c.want, joinName(splitName(c.name, c.wantPort)), c.name)
	}
}

func TestHostNames(t *testing.T) {
	a := open(t, "127.0.0.1", PeerToPeer)
	for _, name := range []string{"localhost:12345", "0.0.0.0", ""} {
		b := open(t, name, " p2phandshake")
		roundTrip(t, a, b, joinName("localhost", b.Port()))
	}
}

// disguised describes an engine as one of Mooncake's, so that peers use that protocol.
type disguised struct{ *host }

func (d disguised) Segment(local net.Addr) tcpproto.Segment {
	s := d.host.Segment(local)
	s.Serry = false
	return s
}

func TestMooncakeProtocol(t *testing.T) {
	a, b := open(t, "127.0.0.1", PeerToPeer), open(t, "127.0.0.1", PeerToPeer)
	unused, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	front := tcpproto.NewTarget(disguised{b.host}, nil, unused, b.log)
	defer front.Close()
	peernet.Of(b.endpoint).HandleForeign(front.ServeHandshake)
	require.NoError(t, a.Probe(b.Name()))
	require.NotNil(t, a.peers.cached(b.Name()).foreign)
	roundTrip(t, a, b, b.Name())

	private, at := memory(t)
	_, err = b.native.Register(private, transfer.RegionOptions{Listed: true})
	require.NoError(t, err)
	err = tcpproto.NewInitiator(joinName("127.0.0.1", b.host.dataPort), 2, 1).Transfer(t.Context(), device.Read, []tcpproto.Request{{Addr: at, Local: make([]byte, 1)}})
	require.ErrorIs(t, err, tcpproto.ErrRejected, "only what was registered by address is served")
}

func TestUnregisterCancelsOwnReads(t *testing.T) {
	for _, foreign := range []bool{false, true} {
		a, b := open(t, "127.0.0.1", PeerToPeer), open(t, "127.0.0.1", PeerToPeer)
		if foreign {
			unused, err := net.Listen("tcp", "127.0.0.1:0")
			require.NoError(t, err)
			front := tcpproto.NewTarget(disguised{b.host}, nil, unused, b.log)
			defer front.Close()
			peernet.Of(b.endpoint).HandleForeign(front.ServeHandshake)
		}
		source, from := memory(t)
		copy(source, "hello")
		require.NoError(t, b.Register([]uint64{from}, []uint64{4096}))
		local, to := memory(t)
		for range 50 {
			require.NoError(t, a.Register([]uint64{to}, []uint64{4096}))
			pending, err := a.Submit(&Batch{b.Name(), device.Read, []uint64{to}, []uint64{from}, []uint64{5}, nil, 0})
			require.NoError(t, err)
			require.NoError(t, a.Unregister([]uint64{to}))
			clear(local)
			_ = pending.Wait()
			require.Equal(t, make([]byte, 5), local[:5], "Mooncake's protocol: %v", foreign)
		}
	}
}

func TestPeerOfPackageTransfer(t *testing.T) {
	a := open(t, "127.0.0.1", PeerToPeer)
	b, err := transfer.Open(t.Context(), transfer.Config{Name: "go"})
	require.NoError(t, err)
	defer b.Close()
	p, err := b.Connect(t.Context(), a.Name())
	require.NoError(t, err)
	require.NoError(t, p.Notify(t.Context(), []byte("hi")))
	require.Equal(t, []tcpproto.Notification{{Name: "go", Message: "hi"}}, a.Notifications())
	require.NoError(t, a.Probe(b.Addr()))
}

func testPublished(t *testing.T, url string) {
	a, b := open(t, "localhost:1", url), open(t, "localhost:2", url)
	roundTrip(t, a, b, "localhost:2")
	_, err := Open(Config{Name: "localhost:2", Metadata: url, Log: a.log})
	require.ErrorIs(t, err, metadata.ErrTaken)
	b.Close()
	require.ErrorIs(t, a.Probe("localhost:2"), metadata.ErrNotFound)
	roundTrip(t, a, open(t, "localhost:2", url), "localhost:2")
}

func TestSecretPublishesNoAddresses(t *testing.T) {
	t.Setenv("SERRY_SECRET", "hunter2")
	server := httptest.NewServer(metadata.NewServer())
	t.Cleanup(server.Close)
	testPublished(t, server.URL)
	e := open(t, "localhost:3", server.URL)
	_, err := e.names.Get(t.Context(), e.keys.Segment("localhost:3"))
	require.ErrorIs(t, err, metadata.ErrNotFound)
	require.Zero(t, e.host.dataPort)
}

func TestEtcd(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	members, err := harness.StartEtcd(ctx, nil, t.TempDir(), 1)
	if errors.Is(err, harness.ErrNoEtcd) {
		t.Skip(err)
	}
	require.NoError(t, err)
	t.Cleanup(members[0].Kill)
	testPublished(t, members[0].Addr)
}

func TestPortInUse(t *testing.T) {
	taken := strconv.Itoa(open(t, "127.0.0.1", PeerToPeer).Port())
	t.Setenv("MC_MIN_RPC_PORT", taken)
	t.Setenv("MC_MAX_RPC_PORT", taken)
	_, err := Open(Config{Name: "127.0.0.1", Metadata: PeerToPeer, Log: slog.New(slog.DiscardHandler)})
	require.ErrorIs(t, err, syscall.EADDRINUSE)
}

func FuzzNotification(f *testing.F) {
	f.Add("name", "message")
	f.Add(notificationTag, "\xff\xff\xff\xff")
	f.Fuzz(func(t *testing.T, name, message string) {
		n := tcpproto.Notification{Name: name, Message: message}
		require.Equal(t, n, decodeNotification(transfer.Notification{Message: encodeNotification(&n)}))
		plain := decodeNotification(transfer.Notification{Message: []byte(name + message)})
		require.LessOrEqual(t, len(plain.Name)+len(plain.Message), len(name)+len(message))
	})
}

func TestCopyRefusesAddressZero(t *testing.T) {
	_, addr := memory(t)
	require.ErrorIs(t, Copy(addr, 0, 8), ErrInvalid)
	require.ErrorIs(t, Copy(0, addr, 8), ErrInvalid)
	require.NoError(t, Copy(addr, addr+8, 8))
}

func TestABadPortIsNotLookedUp(t *testing.T) {
	for _, name := range []string{"127.0.0.1:99999", "localhost:x", "[::1]:70000"} {
		_, err := new(directory).byAddress(t.Context(), name)
		require.ErrorIs(t, err, ErrInvalid, name)
		host, _ := splitName(name, false)
		_, err = bindFor(t.Context(), host)
		require.ErrorContains(t, err, "no valid port", name)
	}
}
