package exits

import (
	"context"
	"encoding/hex"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/coredump"
	"github.com/serry-project/serry/internal/testing/dump"
	"github.com/serry-project/serry/mesh"
)

var (
	quiet = slog.New(slog.DiscardHandler)
	world = [16]byte{7}
	key   = [16]byte{8}
)

// deaths is a mesh.Handler that passes on how peers died.
type deaths chan mesh.Death

func (d deaths) Died(p *mesh.Peer)              { d <- p.Death() }
func (deaths) Frame(*mesh.Peer, *device.Frame)  {}
func (deaths) Silent(*mesh.Peer)                {}
func (deaths) Heard(*mesh.Peer)                 {}
func (deaths) Linked(*mesh.Peer)                {}
func (deaths) Tick(time.Duration) time.Duration { return 0 }

// openHost starts a mesh that counts as a host of its own, and that heartbeats never suspect.
func openHost(t *testing.T, dir string, d deaths) *mesh.Mesh {
	m, err := mesh.Open(t.Context(), mesh.Config{World: world, Key: key[:], Arena: 1 << 20, SocketDir: dir, HeartbeatLimit: time.Hour})
	require.NoError(t, err)
	t.Cleanup(func() { _ = m.Close() })
	require.NoError(t, m.Start(d))
	return m
}

// TestRank is the process that the other tests kill. It dumps core when its input ends.
func TestRank(t *testing.T) {
	dir, peer, ok := strings.Cut(os.Getenv("EXITS_TEST_RANK"), " ")
	if !ok {
		t.Skip("runs as a child of TestAKilledRankIsReported")
	}
	addr, err := hex.DecodeString(peer)
	require.NoError(t, err)
	m := openHost(t, dir, make(deaths, 1))
	p, err := m.Connect(t.Context(), addr)
	require.NoError(t, err)
	var rotated atomic.Bool
	c := NewClient(m, world, func() [16]byte {
		if rotated.Load() {
			return key
		}
		return [16]byte{}
	}, quiet)
	taken := func() bool { return len(c.latest) == 0 }
	c.SetMembers([]fault.Member{{Nonce: p.Nonce(), Host: m.Host() + 1, Addr: addr}})
	require.Eventually(t, taken, time.Minute, time.Millisecond)
	rotated.Store(true)
	for range 3 { // when the third list is taken, the first two are sent
		c.Rekey()
		require.Eventually(t, taken, time.Minute, time.Millisecond)
	}
	fmt.Print("ready")
	_, _ = io.Copy(io.Discard, os.Stdin)
	dump.Slowly(dir)
}

func TestAKilledRankIsReported(t *testing.T) {
	awaitReport(t, func(rank *exec.Cmd, _ io.Closer) {
		require.NoError(t, rank.Process.Kill())
		_ = rank.Wait()
	})
}

func TestARankThatDumpsCoreIsReported(t *testing.T) {
	dump.SkipUnlessPossible(t)
	pid := awaitReport(t, func(_ *exec.Cmd, input io.Closer) { require.NoError(t, input.Close()) })
	require.True(t, new(coredump.Reader).InProgress(pid), "the dump has ended, or was cut short")
}

// awaitReport starts a rank, ends it, and returns its pid when its peer has heard of that from the launcher.
func awaitReport(t *testing.T, end func(rank *exec.Cmd, input io.Closer)) int {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	died := make(deaths, 1)
	m := openHost(t, t.TempDir(), died)
	w := Watch(quiet)
	defer w.Close()
	rank := exec.CommandContext(ctx, os.Args[0], "-test.run=^TestRank$")
	rank.Env = append(os.Environ(), w.Env(), fmt.Sprintf("EXITS_TEST_RANK=%s %x", t.TempDir(), m.Addr()))
	input, err := rank.StdinPipe()
	require.NoError(t, err)
	out, err := rank.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, rank.Start())
	t.Cleanup(func() { _, _ = rank.Process.Kill(), rank.Wait() })
	said := make([]byte, len("ready"))
	_, err = io.ReadFull(out, said)
	require.NoError(t, err)
	require.Equal(t, "ready", string(said))
	require.Eventually(t, func() bool { return len(m.Peers()) == 1 }, time.Minute, time.Millisecond)
	end(rank, input)
	select {
	case how := <-died:
		require.Equal(t, mesh.DeathReported, how)
	case <-ctx.Done():
		t.Fatal("the death was not reported")
	}
	return rank.Process.Pid
}
