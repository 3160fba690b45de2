//go:build linux

package selftest

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
	"github.com/serry-project/serry/internal/lanes"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

var faultCount = flag.Int("faults", 0, "how many faults TestFaults injects (default 6, or 504 in the long tests)")

const (
	ranks, everybody = 4, 0b1111
	replays          = 4
	faultsPerWorld   = 6
	patience         = 2 * time.Minute
)

var tiny = shape{ranks: ranks, tokens: 4, topK: 2, local: 2, hidden: 16}

func join(folder string, rank int, s shape, rejoin bool) (*workload, error) {
	ctx := context.Background()
	store, err := rendezvous.OpenFile(ctx, folder)
	if err != nil {
		return nil, err
	}
	world, err := pg.Join(ctx, pg.Config{Rank: rank, Size: s.ranks, Store: store, Listen: "127.0.0.1", Rejoin: rejoin})
	if err != nil {
		return nil, err
	}
	p, err := newParticipant(ctx, world, s.resultBytes())
	if err != nil {
		return nil, err
	}
	return p.newWorkload(s, replays)
}

// capture returns the replay of a graph of one pass.
func capture(w *workload) (replay func() error, err error) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	call := func(name string, args ...any) error {
		if code := gputest.Call(w.stream.Device(), name, args...); code != 0 {
			return fmt.Errorf("%s: error %d", name, code)
		}
		return nil
	}
	graph, s := make([]byte, 8), w.stream.Handle()
	err = errors.Join(call("cuStreamBeginCapture_v2", s, 0), w.pass(), call("cuStreamEndCapture", s, graph))
	err = errors.Join(err, call("cuGraphInstantiateWithFlags", graph, le.Uint64(graph), 0))
	return func() error { return call("cuGraphLaunch", le.Uint64(graph), s) }, err
}

// rankMain captures once, and replays in rounds. It prints the sets of each round, which it has verified. When the
// test names a fault, the rank suffers that at a random time, while its replays are queued.
func rankMain(args []string, out io.Writer) error {
	rank, _ := strconv.Atoi(args[1])
	w, err := join(args[0], rank, tiny, args[2] == "true")
	if err != nil {
		return err
	}
	w.link.SetTimeout(300 * time.Millisecond)
	replay, err := capture(w)
	faults := make(chan string, 1)
	go func() {
		var fault string
		_, _ = fmt.Scanln(&fault)
		faults <- fault
	}()
	var all []sets
	var took time.Duration // the last round
	for err == nil {
		var passed pg.Passed
		if passed, err = w.world.Boundary(context.Background(), nil); err != nil {
			break
		}
		if len(faults) > 0 {
			go suffer(<-faults, rand.N(took+1))
		}
		began := time.Now()
		if err = w.queue(passed.Count, replay); err != nil {
			break
		}
		if all, err = w.finish(passed.Count); err != nil {
			panic(err)
		}
		took = time.Since(began)
		fmt.Fprintf(out, "%d %v\n", passed.Count, all)
		if all[len(all)-1].combine != everybody {
			time.Sleep(20 * time.Millisecond)
		}
		err = w.buffer.Err()
	}
	return err
}

func suffer(fault string, after time.Duration) {
	time.Sleep(after)
	switch fault {
	case "kill":
		_ = syscall.Kill(os.Getpid(), syscall.SIGKILL)
	case "stop":
		_ = syscall.Kill(os.Getpid(), syscall.SIGSTOP)
	}
}

// TestFaults kills and stops ranks, and evicts running ones by starting their replacements. On a busy machine more
// ranks are evicted as late, and are replaced too.
func TestFaults(t *testing.T) {
	gputest.Use(t)
	n := faultsPerWorld
	if long.Enabled {
		n = 504
	}
	for range cmp.Or(*faultCount, n) / faultsPerWorld {
		t.Run("", func(t *testing.T) {
			t.Parallel()
			runFaults(t)
		})
	}
}

func runFaults(t *testing.T) {
	folder := t.TempDir()
	var all []*harness.Proc
	var members [ranks]*harness.Proc
	start := func(rank int) {
		args := []string{folder, fmt.Sprint(rank), fmt.Sprint(members[rank] != nil)}
		members[rank] = harness.Start(t, fmt.Sprint("rank ", rank), "rank", args)
		all = append(all, members[rank])
	}
	// settle waits until all members but one have printed two more rounds, which end with exactly those members.
	settle := func(without int) {
		want, since := everybody&^(1<<without), map[*harness.Proc]int{}
		for _, p := range members {
			since[p] = p.Count()
		}
		for began, settled := time.Now(), false; !settled; time.Sleep(10 * time.Millisecond) {
			settled = true
			for rank, p := range members {
				lines := p.Lines()[since[p]:]
				if rank == without || len(lines) > 1 && strings.HasSuffix(lines[len(lines)-1], fmt.Sprintf(" %d}]", want)) {
					continue
				}
				settled = false
				require.Less(t, time.Since(began), patience, "%s hangs: %s", p.Name, p.Stderr())
				if p.Ended() {
					require.Contains(t, p.Stderr(), "evicted")
					t.Log("evicted without a fault:", p.Stderr())
					start(rank)
				}
			}
		}
	}
	for rank := range ranks {
		start(rank)
	}
	settle(ranks)
	victims := rand.Perm(ranks)
	for i := range faultsPerWorld {
		rank, fault := victims[i%ranks], []string{"kill", "stop", "evict"}[i%3]
		victim := members[rank]
		if fault != "evict" {
			_ = victim.Tell("%s", fault)
			settle(rank)
		}
		if rand.N(2) == 0 { // otherwise it wakes up beside its replacement
			victim.Signal(syscall.SIGCONT)
		}
		start(rank)
		settle(ranks)
		victim.Signal(syscall.SIGCONT)
		require.Eventually(t, victim.Ended, patience, time.Millisecond)
		require.NotContains(t, victim.Stderr(), "twice the timeout")
	}
	agreed := map[string]string{}
	for _, p := range all {
		lines := p.Lines()
		for _, line := range lines[:max(len(lines)-2, 0)] { // the last results of a lost rank may differ
			round, _, _ := strings.Cut(line, " ")
			agreed[round] = cmp.Or(agreed[round], line)
			require.Equal(t, agreed[round], line, p.Name)
		}
	}
	t.Logf("%d faults, %d rounds", faultsPerWorld, len(agreed))
}

// together returns the ranks of a shape in this process, which have run a round.
func together(t testing.TB, s shape) []*workload {
	folder, errs, ws := t.TempDir(), make(chan error), make([]*workload, s.ranks)
	each := func(f func(rank int) error) {
		for rank := range ws {
			go func() { errs <- f(rank) }()
		}
		for range ws {
			require.NoError(t, <-errs)
		}
	}
	each(func(rank int) (err error) {
		if ws[rank], err = join(folder, rank, s, false); err == nil {
			t.Cleanup(func() { _ = errors.Join(ws[rank].world.Close(), ws[rank].buffer.Close()) })
			_, err = ws[rank].link.Session(t.Context())
		}
		return err
	})
	each(func(rank int) error { return ws[rank].queue(0, ws[rank].pass) })
	each(func(rank int) error { return ws[rank].buffer.Drain() })
	return ws
}

func pair(t *testing.T) []*workload {
	gputest.Simulated(t)
	s := tiny
	s.ranks = 2
	return together(t, s)
}

func (w *workload) phases(t *testing.T, phases ...kernels.Phase) {
	require.NoError(t, errors.Join(w.run(1, phases...), w.buffer.Drain()))
}

// reset begins a reset, and makes sure that it waits.
func (w *workload) reset(t *testing.T) <-chan error {
	done := make(chan error, 1)
	go func() {
		_, err := w.buffer.Reset()
		done <- err
	}()
	require.Never(t, func() bool { return len(done) > 0 }, 200*time.Millisecond, 10*time.Millisecond)
	return done
}

func TestVerifyFindsAFlippedBit(t *testing.T) {
	w := pair(t)[0]
	dispatch, combine, _ := w.place(0)
	for _, at := range []uint64{dispatch.Out, combine.Out} {
		_, err := w.finish(0)
		require.NoError(t, err)
		w.host[at] ^= 1
		_, err = w.finish(0)
		require.ErrorContains(t, err, "wrong")
		w.host[at] ^= 1
	}
}

func TestARestartWaitsForTheReadersOfTheTokens(t *testing.T) {
	ws := pair(t)
	for _, w := range ws {
		w.phases(t, kernels.Dispatch)
	}
	require.NoError(t, ws[0].buffer.Fail("a mistake"))
	done := ws[0].reset(t)
	ws[1].phases(t, kernels.Receive, kernels.WholeCombine)
	require.NoError(t, <-done)
	require.ErrorIs(t, ws[1].buffer.Err(), lanes.ErrFailed)
}

// leaveEarly makes rank 1 seal a dispatch and leave the world before rank 0 has come to that dispatch.
func leaveEarly(t *testing.T, ws []*workload) {
	ws[1].phases(t, kernels.Dispatch)
	require.NoError(t, ws[1].world.Close())
	ws[1].phases(t, kernels.Receive)
	require.Error(t, ws[1].buffer.Err())
}

func TestARestartKeepsTheTokensForALatePeer(t *testing.T) {
	ws := pair(t)
	leaveEarly(t, ws)
	done := ws[1].reset(t)
	require.NoError(t, ws[0].queue(1, ws[0].pass))
	require.NoError(t, errors.Join(<-done, ws[0].buffer.Drain()))
	require.NoError(t, ws[0].buffer.Err())
}

func TestARestartClosesTheSealOfAPeerThatNeverComes(t *testing.T) {
	long.Only(t)
	ws := pair(t)
	ws[1].link.SetTimeout(time.Second)
	leaveEarly(t, ws)
	require.NoError(t, <-ws[1].reset(t))
	require.NoError(t, ws[0].queue(1, ws[0].pass))
	all, err := ws[0].finish(1)
	require.NoError(t, err)
	require.Equal(t, sets{}, all[0])
}

func TestADeadRanksMemoryGoesAlsoIfOneLaneIsIdle(t *testing.T) {
	ws := pair(t)
	w := ws[0]
	require.NoError(t, errors.Join(ws[1].world.Leave(t.Context()), ws[1].buffer.Close()))
	w.phases(t, withoutHooks...)
	before := gputest.CallCounts().Unmaps
	_, err := w.buffer.Reset()
	require.NoError(t, err)
	require.Equal(t, before+1, gputest.CallCounts().Unmaps)

	require.NoError(t, w.queue(1, w.pass))
	require.NoError(t, (&tester{participant: w.participant, round: 1}).expect(w, first))
	w.phases(t, kernels.Dispatch)
	require.NoError(t, w.buffer.Fail("a mistake"), "it must not look for readers in that memory")
}

// Each rank is alone in a session of its own, while rank 0's mistake fails their common one.
func TestASoundSessionOutlastsAReset(t *testing.T) {
	ws := pair(t)
	w := ws[1]
	for _, w := range ws {
		w.buffer.Route(lanes.NewMeeting(w.buffer))
		_, err := w.buffer.Reset()
		require.NoError(t, err)
	}
	w.phases(t, withoutHooks...)
	require.NoError(t, ws[0].buffer.Fail("a mistake"))
	require.Eventually(t, func() bool { return w.buffer.Err() != nil }, patience, time.Millisecond)
	_, err := w.buffer.Reset()
	require.NoError(t, err)
	require.NoError(t, w.queue(1, w.pass))
	require.NoError(t, (&tester{participant: w.participant, round: 1}).expect(w, 0b10))
}

// The hung rank's host waits for the other's in a barrier, which must not look like a deadlock.
func TestAHungGPUIsEvictedAlone(t *testing.T) {
	long.Only(t)
	ws := pair(t)
	ws[0].link.SetTimeout(time.Second)
	defer gputest.Hold(t, ws[1].stream)()
	for _, w := range ws {
		require.NoError(t, w.queue(1, w.pass))
	}
	_, err := ws[1].world.Barrier(t.Context())
	require.ErrorIs(t, err, pg.ErrEvicted)
	all, err := ws[0].finish(1)
	require.NoError(t, err)
	require.Equal(t, sets{first, first}, all[0])
}

// Rank 0's host claims that its GPU has arrived, so nobody evicts it.
func TestAGateThatNobodyHelpsGoesOut(t *testing.T) {
	long.Only(t)
	ws := pair(t)
	s, err := ws[0].link.Session(t.Context())
	require.NoError(t, err)
	s.Pages[0].Arrived.Store(1000)
	ws[1].link.SetTimeout(time.Millisecond)
	require.NoError(t, ws[1].queue(1, ws[1].pass))
	all, err := ws[1].finish(1)
	require.NoError(t, err)
	require.Equal(t, sets{}, all[0])
	require.ErrorContains(t, ws[1].buffer.Err(), "twice the timeout")
}

// With the timer stopped, no wait is long.
func TestAStepTakesTwoLaunchesAndNoHostMemory(t *testing.T) {
	ws := pair(t)
	t.Setenv("SERRY_TEST_CUDA_TIMER", "0")
	step := func(phases []kernels.Phase) gputest.Counters {
		before := gputest.Counts()
		require.NoError(t, errors.Join(ws[0].run(1, phases...), ws[1].run(1, phases...), ws[0].buffer.Drain(), ws[1].buffer.Drain()))
		return gputest.Since(before)
	}
	step(withHooks) // a rank may have been summoned in the first round
	for launches, phases := range map[int64][]kernels.Phase{2: withoutHooks, 4: withHooks} {
		counts := step(phases)
		require.Equal(t, 2*launches, counts.Launches)
		require.Zero(t, counts.HostBytes)
	}
}

// A rank that arrives at the last moment must be able to show that it has, or it would be evicted.
func TestALateRankTellsItsHostThatItHasArrived(t *testing.T) {
	ws := pair(t)
	var lane [2]epport.Lane
	for rank, w := range ws {
		s, err := w.link.Session(t.Context())
		require.NoError(t, err)
		lane[rank] = s.Lane(0)
	}
	require.NoError(t, ws[0].run(1, kernels.WholeDispatch))
	require.Eventually(t, func() bool { return lane[0].Progress().Missing == slots.Of(1) }, patience, time.Millisecond)
	ws[1].phases(t, kernels.Dispatch)
	require.NoError(t, ws[0].buffer.Drain())
	require.Equal(t, uint64(2*replays+1), lane[1].Progress().Arrived)
	require.Zero(t, lane[0].Progress().Missing)
}
