package pg

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/mesh"
	"github.com/serry-project/serry/pg/internal/bootstrap"
)

// A replacement for a live rank is always admitted, and the old process is evicted.
func TestReplaceLiveMember(t *testing.T) {
	t.Parallel()
	for _, l := range []string{"auto", "tcp"} {
		for _, rank := range []int{0, 1} {
			t.Run(fmt.Sprint(l, rank), func(t *testing.T) {
				t.Parallel()
				dir := t.TempDir()
				ps := loops(t, 3, loopArgs{Dir: dir, Links: l})
				p := loopArgs{Rank: rank, Size: 3, Dir: dir, Links: l, Rejoin: true}.start(t)
				_, err := p.Line("epoch ", 20*time.Second)
				require.NoError(t, err)
				line, err := ps[rank].Line("error ", 10*time.Second)
				require.NoError(t, err)
				require.Contains(t, line, "evicted (rank")
				require.Contains(t, line, "is replaced by a new process")
				other := ps[2]
				line, err = other.Line("epoch 3 ", 10*time.Second)
				require.NoError(t, err)
				require.Contains(t, line, "[0 1 2]")
			})
		}
	}
}

// TestExtraRanks grows a world of 2 up to its capacity, through the rendezvous and through an invitation.
func TestExtraRanks(t *testing.T) {
	t.Parallel()
	for _, l := range []string{"auto", "tcp"} {
		t.Run(l, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			ps := loops(t, 2, loopArgs{Dir: dir, Links: l, Capacity: 4})
			invite, err := ps[1].Line("invite ", time.Second)
			require.NoError(t, err)
			ps = append(ps, loopArgs{Rank: -1, Size: 2, Capacity: 4, Dir: dir, Links: l, Rejoin: true}.start(t))
			line, err := ps[2].Line("joined ", 20*time.Second)
			require.NoError(t, err)
			require.Contains(t, line, "as 2")
			ps = append(ps, loopArgs{Rank: -1, Dir: dir, Links: l, Rejoin: true, Invite: invite}.start(t))
			line, err = ps[3].Line("joined ", 20*time.Second)
			require.NoError(t, err)
			require.Contains(t, line, "as 3")
			for _, p := range ps {
				activeAs(t, p, 10*time.Second, 0, 1, 2, 3)
			}
			for _, rank := range []int{-1, 4} {
				full := loopArgs{Rank: rank, Dir: dir, Links: l, Rejoin: true}.start(t)
				code, err := full.Wait(20 * time.Second)
				require.Error(t, err)
				require.Equal(t, 1, code)
				require.Contains(t, err.Error(), fmt.Sprintf("rank %d cannot join", rank))
				require.Contains(t, err.Error(), "capacity")
				require.Contains(t, err.Error(), "refused")
			}
			// Kill one of the added ranks, which frees it for another joiner.
			ps[3].Signal(syscall.SIGKILL)
			activeAs(t, ps[0], 10*time.Second, 0, 1, 2)
			p := loopArgs{Rank: -1, Dir: dir, Links: l, Rejoin: true}.start(t)
			line, err = p.Line("joined ", 20*time.Second)
			require.NoError(t, err)
			require.Contains(t, line, "as 3")
		})
	}
}

// TestTwoJoinersAtOnce kills two of four ranks and restarts both at once, several times.
func TestTwoJoinersAtOnce(t *testing.T) {
	t.Parallel()
	for _, l := range []string{"auto", "tcp"} {
		t.Run(l, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			ps := loops(t, 4, loopArgs{Dir: dir, Links: l})
			all := append([]*harness.Proc{}, ps...)
			logOnFailure(t, &all)
			for range 3 {
				for _, r := range []int{1, 2} {
					ps[r].Signal(syscall.SIGKILL)
				}
				for _, r := range []int{1, 2} {
					_, _ = ps[r].Wait(5 * time.Second)
				}
				for _, r := range []int{1, 2} {
					ps[r] = loopArgs{Rank: r, Size: 4, Dir: dir, Links: l, Rejoin: true}.start(t)
					all = append(all, ps[r])
				}
				for _, r := range []int{1, 2} {
					activeAs(t, ps[r], 20*time.Second, 0, 1, 2, 3)
				}
			}
		})
	}
}

// Joiners are killed at arbitrary moments. The members continue, and the joiner that survives is admitted.
func TestJoinersDie(t *testing.T) {
	t.Parallel()
	rnd := rand.New(rand.NewPCG(uint64(time.Now().UnixNano()), 0))
	for _, l := range []string{"auto", "tcp"} {
		var waits []time.Duration
		for range sized(3, 10) {
			waits = append(waits, time.Duration(rnd.IntN(120))*time.Millisecond)
		}
		t.Run(l, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			ps := loops(t, 3, loopArgs{Dir: dir, Links: l})
			all := append([]*harness.Proc{}, ps...)
			logOnFailure(t, &all)
			ps[2].Signal(syscall.SIGKILL)
			for _, d := range waits {
				p := loopArgs{Rank: 2, Size: 3, Dir: dir, Links: l, Rejoin: true}.start(t)
				all = append(all, p)
				time.Sleep(d)
				p.Signal(syscall.SIGKILL)
			}
			p := loopArgs{Rank: 2, Size: 3, Dir: dir, Links: l, Rejoin: true}.start(t)
			all = append(all, p)
			_, err := p.Line("epoch ", 20*time.Second)
			require.NoError(t, err, "joiners died after %v", waits)
			for _, q := range ps[:2] {
				n := len(q.Lines())
				_, err := q.Wait(20 * time.Millisecond)
				require.ErrorContains(t, err, "still runs", n)
			}
		})
	}
}

// A rank on the other host is replaced, and an extra rank joins there.
func TestJoinOverTwoHosts(t *testing.T) {
	hosts := harness.Hosts(t, 2)
	dir := t.TempDir()
	start := func(rank int, host int, rejoin bool) *harness.Proc {
		return loopArgs{Rank: rank, Size: 2, Capacity: 4, Dir: dir, Rejoin: rejoin, Listen: hosts[host].IP}.start(t, hosts[host].In())
	}
	ps := []*harness.Proc{start(0, 0, false), start(1, 1, false)}
	for _, p := range ps {
		_, err := p.Line("epoch 1 ", 20*time.Second)
		require.NoError(t, err)
	}
	// Two ranks join on a host that has never had a member.
	ps = append(ps, start(2, 1, true), start(3, 1, true))
	for _, p := range ps {
		activeAs(t, p, 20*time.Second, 0, 1, 2, 3)
	}
	ps[1].Signal(syscall.SIGKILL)
	activeAs(t, ps[0], 10*time.Second, 0, 2, 3)
	p := start(1, 0, true) // rank 1 comes back on another host
	_, err := p.Line("epoch ", 20*time.Second)
	require.NoError(t, err)
	for _, p := range ps {
		require.False(t, strings.Contains(p.Stderr(), "BUG"))
	}
}

// If all members are dead, a replacement fails instead of waiting for ever.
func TestAllGone(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	for _, l := range []string{"auto", "tcp"} {
		t.Run(l, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			for _, p := range loops(t, 3, loopArgs{Dir: dir, Links: l}) {
				p.Signal(syscall.SIGKILL)
			}
			p := loopArgs{Rank: 1, Size: 3, Dir: dir, Links: l, Rejoin: true}.start(t)
			q := loopArgs{Rank: 2, Size: 3, Dir: dir, Links: l, Rejoin: true}.start(t)
			for _, p := range []*harness.Proc{p, q} {
				code, err := p.Wait(20 * time.Second)
				require.Equal(t, 1, code)
				require.ErrorContains(t, err, "all members are gone: none of the 3 known members")
			}
		})
	}
}

// A joiner tries all members' addresses at once, so a dead host does not delay it.
func TestDeadMembersDoNotDelayJoiner(t *testing.T) {
	ws := worlds(t, 1, Config{Capacity: 2})
	var peers []string
	for range 8 {
		m, err := mesh.Open(t.Context(), mesh.Config{World: ws[0].proc.identity.World, Key: ws[0].proc.identity.Keys()[0], Arena: 1 << 20})
		require.NoError(t, err)
		defer m.Close()
		peers = append(peers, ws[0].proc.identity.Invite(m.Addr())) // this mesh is never started, so it does not answer
	}
	rejoined(t, within(t, 6*bootstrap.LinkTime), append(ws, nil), 1, Config{Peers: peers})
}

// A joiner may be refused as a former member, after an admission that it never heard of. It then joins under a new identity, without a
// restart.
func TestFormerMemberComesBack(t *testing.T) {
	w, ctx := worlds(t, 1, Config{Capacity: 2})[0], within(t, 30*time.Second)
	in := make(chan error, 1)
	go func() {
		x, err := Join(ctx, Config{Rank: 1, Rejoin: true, Peers: []string{w.Invite()}})
		if err == nil {
			defer x.Close()
		}
		in <- err
	}()
	asks := func(before mesh.Nonce) (n mesh.Nonce) {
		for ctx.Err() == nil {
			for _, p := range w.proc.mesh.Peers() {
				if p.Nonce() != before {
					return p.Nonce()
				}
			}
			if before != (mesh.Nonce{}) { // the joiner may not have opened its mesh yet
				w.proc.agent.SendTo(before, fault.Refused{Reason: fault.WasMember + "until epoch 1"})
			}
			time.Sleep(time.Millisecond)
		}
		t.Fatal("nobody asks")
		return n
	}
	asks(asks(mesh.Nonce{}))
	for { // the first identity may still be admitted, since the protocol itself did not refuse it
		select {
		case err := <-in:
			require.NoError(t, err)
			return
		default:
			_, err := w.Boundary(ctx, nil)
			require.NoError(t, err)
			time.Sleep(time.Millisecond)
		}
	}
}
