package transfer_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net"
	"net/http/httptest"
	"os"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/cluster/metadata"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/transfer"
)

// yama reports whether the kernel lets a child read its parent only with permission.
func yama() bool {
	b, _ := os.ReadFile("/proc/sys/kernel/yama/ptrace_scope")
	return len(b) > 0 && b[0] != '0'
}

func TestLargeBatchAndNotification(t *testing.T) {
	transports(t, func(t *testing.T, transport string, s spec) {
		const entries, size = 100_000, 160
		s.Size, s.Seed = entries*size, 1
		target, e := spawn(t, s), open(t, transfer.Config{Name: "prefill"})
		local := make([]byte, s.Size)
		register(t, e, local)
		p, key := connect(t, e, target.addr)

		require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, key, local), plain))
		require.Equal(t, digest(random(1, s.Size)), digest(local))
		if !yama() {
			require.Equal(t, transport, p.Transport())
		}

		var requests []transfer.Request
		want := make([]byte, s.Size)
		for i := range entries {
			to := i * 7919 % entries * size
			requests = append(requests, transfer.Request{Op: transfer.Write, Key: key, Offset: uint64(to), Local: local[i*size:][:size]})
			copy(want[to:], local[i*size:][:size])
		}
		notified := target.begin("notified")
		batch, err := p.Submit(requests, transfer.BatchOptions{Notification: []byte("ready")})
		require.NoError(t, err)
		require.Equal(t, "prefill ready "+digest(want)+" <nil>", notified())
		require.NoError(t, batch.Wait(t.Context()))
		require.NoError(t, batch.Cancel(), "the outcome of a completed batch stands")
	})
}

func TestStoppedTarget(t *testing.T) {
	transports(t, func(t *testing.T, _ string, s spec) {
		s.Size = 16 << 20
		stopped, healthy, e := spawn(t, s), spawn(t, s), open(t, transfer.Config{})
		local := bytes.Repeat([]byte{1}, s.Size)
		register(t, e, local)
		p, key := connect(t, e, stopped.addr)
		require.NoError(t, p.Transfer(t.Context(), one(transfer.Write, key, local), plain))
		require.Equal(t, "ok", stopped.ask("clear"))
		stopped.stop()

		pending, err := p.Submit(one(transfer.Write, key, local), transfer.BatchOptions{Timeout: time.Hour})
		require.NoError(t, err)
		require.NoError(t, move(e, healthy.addr, transfer.Write, local), "a stopped peer delays no other")
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
		defer cancel()
		require.ErrorIs(t, pending.Wait(ctx), context.DeadlineExceeded)
		done, _ := pending.Poll()
		require.False(t, done)
		err = pending.Cancel()
		require.ErrorIs(t, err, transfer.ErrCanceled)
		require.ErrorIs(t, err, transfer.ErrMayLand)

		// The connections were dropped, so this one is never sent.
		err = p.Transfer(t.Context(), one(transfer.Write, key, local), transfer.BatchOptions{Timeout: 50 * time.Millisecond})
		require.ErrorIs(t, err, transfer.ErrTimeout)
		require.ErrorContains(t, err, stopped.addr)

		for i := range local {
			local[i] = 2
		}
		stopped.Signal(syscall.SIGCONT)
		time.Sleep(100 * time.Millisecond)
		require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, key, local), plain))
		require.Equal(t, -1, bytes.IndexByte(local, 2), "local memory was read after the batches had ended")
		require.Equal(t, -1, bytes.IndexByte(local, 1), "a failed write has landed")
		again, _ := connect(t, e, stopped.addr)
		require.Same(t, p, again)
	})
}

func TestStoppedWriterCannotLandAfterUnregister(t *testing.T) {
	transports(t, func(t *testing.T, _ string, s spec) {
		s.Size, s.Seed = 48<<20, 3
		writer, e := spawn(t, s), open(t, transfer.Config{})
		memory, want := make([]byte, s.Size), random(3, s.Size)
		key := register(t, e, memory)
		written := writer.begin("write " + e.Addr())
		for deadline := time.Now().Add(limit); servedBytes(t, e) == 0; time.Sleep(200 * time.Microsecond) {
			require.True(t, time.Now().Before(deadline))
		}
		writer.stop()
		require.NoError(t, e.Unregister(key))
		complete := bytes.Equal(want, memory)
		clear(memory)
		register(t, e, memory) // the next owner
		writer.Signal(syscall.SIGCONT)
		if answer := written(); !complete {
			require.Contains(t, answer, "the key is not valid")
		}
		require.True(t, bytes.Equal(make([]byte, s.Size), memory))
	})
}

func TestPeerDiesAndRestarts(t *testing.T) {
	transports(t, func(t *testing.T, _ string, s spec) {
		s.Size = 16 << 20
		first, e := spawn(t, s), open(t, transfer.Config{})
		local := make([]byte, s.Size)
		register(t, e, local)
		old, oldKey := connect(t, e, first.addr)
		require.NoError(t, old.Transfer(t.Context(), one(transfer.Write, oldKey, local), plain))
		first.stop()
		batch, err := old.Submit(one(transfer.Write, oldKey, local), transfer.BatchOptions{Timeout: time.Hour})
		require.NoError(t, err)
		first.kill()
		require.ErrorIs(t, batch.Wait(t.Context()), transfer.ErrPeerLost)
		_, err = e.Connect(t.Context(), first.addr)
		require.ErrorIs(t, err, transfer.ErrPeerLost)

		s.Listen, s.Seed = []string{first.addr}, 9
		spawn(t, s)
		require.ErrorIs(t, old.Transfer(t.Context(), one(transfer.Read, oldKey, local), plain), transfer.ErrPeerLost)
		p, key := connect(t, e, first.addr)
		require.ErrorIs(t, p.Transfer(t.Context(), one(transfer.Read, oldKey, local), plain), transfer.ErrKey)
		require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, key, local), plain))
		require.Equal(t, digest(random(9, s.Size)), digest(local))
	})
}

func TestUnregisterStopsOwnBatches(t *testing.T) {
	target, e := spawn(t, spec{Size: 8 << 20, Links: "tcp", Seed: 1}), open(t, transfer.Config{})
	local, other := make([]byte, 8<<20), make([]byte, 8<<20)
	localKey := register(t, e, local)
	register(t, e, other)
	p, key := connect(t, e, target.addr)
	require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, key, other), plain))
	target.stop()
	batch, err := p.Submit(one(transfer.Read, key, local), plain)
	require.NoError(t, err)
	otherBatch, err := p.Submit(one(transfer.Read, key, other), plain)
	require.NoError(t, err)
	require.NoError(t, e.Unregister(localKey))
	target.Signal(syscall.SIGCONT)
	err = batch.Wait(t.Context())
	require.ErrorIs(t, err, transfer.ErrCanceled)
	require.NotErrorIs(t, err, transfer.ErrMayLand)
	require.NoError(t, otherBatch.Wait(t.Context()))
	require.True(t, bytes.Equal(make([]byte, len(local)), local))

	target.stop()
	batch, err = p.Submit(one(transfer.Read, key, other), plain)
	require.NoError(t, err)
	require.NoError(t, e.Close())
	require.ErrorIs(t, batch.Wait(t.Context()), transfer.ErrClosed)
}

func TestNoFreeDescriptors(t *testing.T) {
	initiator, known, unknown := spawn(t, spec{Size: 100}), spawn(t, spec{Size: 100}), spawn(t, spec{Size: 100})
	require.Equal(t, "<nil>", initiator.ask("write "+known.addr))
	require.Contains(t, initiator.ask("hoard"), "too many open files")
	require.Contains(t, initiator.ask("write "+unknown.addr), "ulimit -n")
	require.Equal(t, "<nil>", initiator.ask("write "+known.addr))
	initiator.ask("release")
	require.Equal(t, "<nil>", initiator.ask("write "+unknown.addr))
}

// rails is two hosts with two cables between them.
func rails(t *testing.T) (first, second *harness.Network) {
	first, err := harness.NewNetwork(2)
	if err != nil {
		t.Skip(err)
	}
	t.Cleanup(first.Close)
	second, err = first.NewRail()
	require.NoError(t, err)
	t.Cleanup(second.Close)
	return first, second
}

func TestTwoRailsBetweenHosts(t *testing.T) {
	t.Parallel()
	first, second := rails(t)
	const size = 12 << 20
	for _, rail := range []*harness.Network{first, second} {
		if err := rail.Limit(400e6); err != nil {
			t.Skip(err)
		}
	}
	target := spawn(t, spec{Size: size, Listen: []string{"serry0", "serry1"}}, first.Hosts[0].In())
	initiator := spawn(t, spec{Size: size, Seed: 5}, first.Hosts[1].In())
	sent := func(rail *harness.Network) uint64 {
		n, err := rail.Hosts[1].Sent()
		require.NoError(t, err)
		return n
	}
	write := func(during func()) {
		t.Helper()
		target.ask("clear")
		written := initiator.begin("write " + target.addr)
		during()
		require.Equal(t, "<nil>", written())
		require.Equal(t, initiator.ask("digest"), target.ask("digest"))
	}
	untilBothCarryData := func() {
		t.Helper()
		for deadline := time.Now().Add(limit); ; {
			a, b := sent(first), sent(second)
			write(func() {})
			if sent(first)-a > size/4 && sent(second)-b > size/4 {
				return
			}
			require.True(t, time.Now().Before(deadline), "a rail is not used")
		}
	}
	for _, c := range []struct {
		rail *harness.Network
		cut  func(down bool) error
	}{
		{first, func(down bool) error { return first.Hosts[1].CutTo(first.Hosts[0], down) }}, // silently, and it has the calls too
		{second, second.Hosts[0].Cut},
	} {
		untilBothCarryData()
		before := sent(c.rail)
		write(func() {
			require.Eventually(t, func() bool { return sent(c.rail) > before+size/8 }, limit, time.Millisecond)
			require.NoError(t, c.cut(true))
		})
		write(func() {})
		require.NoError(t, c.cut(false))
	}
	untilBothCarryData()
}

func TestDefaultsBetweenHostsWithEtcd(t *testing.T) {
	t.Parallel()
	hosts := harness.Hosts(t, 2)
	members, err := harness.StartEtcd(t.Context(), hosts[0], t.TempDir(), 1)
	if err == harness.ErrNoEtcd {
		t.Skip(err)
	}
	require.NoError(t, err)
	t.Cleanup(members[0].Kill)
	url := harness.EtcdURL(members)
	initiator := spawn(t, spec{Metadata: url, Size: 1 << 20}, hosts[1].In())
	for seed, host := range hosts { // the second time, the name moves to the other host
		target := spawn(t, spec{Name: "decode-0", Metadata: url, Size: 1 << 20, Seed: byte(seed + 1)}, host.In())
		require.True(t, strings.HasPrefix(target.addr, host.IP+":"), target.addr)
		require.Equal(t, "<nil>", initiator.ask("read decode-0"))
		require.Equal(t, target.ask("digest"), initiator.ask("digest"))
		target.kill()
		require.Contains(t, initiator.ask("read decode-0"), "decode-0")
	}
}

func TestConnectFollowsANameThatWasTakenOver(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	server := httptest.NewServer(metadata.NewServer())
	t.Cleanup(server.Close)
	s := spec{Name: "decode", Metadata: server.URL + "/metadata", Size: 100}
	e, local, first := open(t, transfer.Config{Metadata: s.Metadata}), make([]byte, 100), spawn(t, s)
	register(t, e, local)
	require.NoError(t, move(e, "decode", transfer.Read, local))
	first.stop()
	s.Seed = 1
	spawn(t, s)
	first.Signal(syscall.SIGCONT)
	require.NoError(t, move(e, "decode", transfer.Read, local))
	require.Equal(t, random(1, 100), local)
}

func TestNameOnAnotherLoopbackIsNotTakenOver(t *testing.T) {
	server := httptest.NewServer(metadata.NewServer())
	t.Cleanup(server.Close)
	url := server.URL + "/metadata"
	client, err := metadata.Open(t.Context(), url, slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	defer client.Close()
	record, err := json.Marshal(map[string][]byte{"address": peernet.Address{Host: 1, Network: 1, TCP: []string{"127.0.0.1:1"}}.Encode()})
	require.NoError(t, err)
	_, err = client.Publish(t.Context(), "serry/engines/decode", record, nil)
	require.NoError(t, err)
	_, err = transfer.Open(t.Context(), transfer.Config{Name: "decode", Metadata: url})
	require.ErrorIs(t, err, transfer.ErrNameTaken)
}

func TestInaccessibleMemoryIsAnError(t *testing.T) {
	mapped := func(protection int) []byte {
		b, err := syscall.Mmap(-1, 0, 8192, protection, syscall.MAP_PRIVATE|syscall.MAP_ANON)
		require.NoError(t, err)
		t.Cleanup(func() { _ = syscall.Munmap(b) })
		return b
	}
	none, constant := mapped(syscall.PROT_NONE), mapped(syscall.PROT_READ)
	if runtime.GOOS != "linux" {
		t.Skip("this system cannot check the protection of memory")
	}
	target, e := open(t, transfer.Config{Links: "tcp"}), open(t, transfer.Config{})
	_, err := target.Register(none, transfer.RegionOptions{})
	require.ErrorIs(t, err, transfer.ErrInvalid)
	register(t, target, mapped(syscall.PROT_READ))
	p, key := connect(t, e, target.Addr())
	lenient := transfer.BatchOptions{UnregisteredLocal: true}
	require.ErrorIs(t, p.Transfer(t.Context(), one(transfer.Write, key, constant), lenient), transfer.ErrAccess)
	require.ErrorIs(t, p.Transfer(t.Context(), one(transfer.Write, key, none), lenient), transfer.ErrRange)
	require.ErrorIs(t, p.Transfer(t.Context(), one(transfer.Read, key, constant), lenient), transfer.ErrRange)
	register(t, e, constant)
	require.ErrorIs(t, p.Transfer(t.Context(), one(transfer.Read, key, constant), plain), transfer.ErrRange)
	require.NoError(t, p.Transfer(t.Context(), one(transfer.Read, key, make([]byte, 8)), lenient))
}

func TestIPv6(t *testing.T) {
	if l, err := net.Listen("tcp", "[::1]:0"); err != nil {
		t.Skip(err)
	} else {
		_ = l.Close()
	}
	target, e := spawn(t, spec{Size: 100, Listen: []string{"::1"}, Links: "tcp"}), open(t, transfer.Config{})
	require.True(t, strings.HasPrefix(target.addr, "[::1]:"), target.addr)
	local := make([]byte, 100)
	register(t, e, local)
	require.NoError(t, move(e, fmt.Sprintf(" %s\r\n", target.addr), transfer.Read, local))
	require.Equal(t, random(0, 100), local)
}
