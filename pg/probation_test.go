package pg

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/testing/long"
)

// rankCall is what one rank does in a test.
type rankCall func(context.Context, *World) error

// subgroupOf returns the subgroup that withJoiners has made.
func subgroupOf(w *World) *Group { return w.Groups()[1] }

// withJoiners returns a world whose last ranks have just joined. It has one subgroup of all ranks. No timeout
// expires during a test.
func withJoiners(t *testing.T, cfg Config, size, joiners int) (context.Context, []*World) {
	t.Helper()
	cfg.Options.Timeout, cfg.Capacity = 30*time.Minute, size+1
	ctx, cancel := context.WithCancel(context.Background()) // a deadline would tell serry that the waits end
	limit := time.AfterFunc(2*time.Minute, cancel)
	t.Cleanup(func() { limit.Stop(); cancel() })
	ws, ranks := worlds(t, size-joiners, cfg), make([]int, size)
	for r := range ranks {
		ranks[r] = r
	}
	all(t, ws, func(w *World) error { _, err := w.Sub(ctx, ranks, cfg.Options); return err })
	for len(ws) < size {
		ws = append(ws, nil)
		rejoined(t, ctx, ws, len(ws)-1, Config{Links: cfg.Links, HeartbeatLimit: cfg.HeartbeatLimit})
		_, err := ws[len(ws)-1].Boundary(ctx, nil) // the one at which it was admitted
		require.NoError(t, err)
	}
	return ctx, ws
}

// together runs subtests at once. They mostly sleep, and t.Parallel would run only one for each core.
func together(t *testing.T, tests map[string]func(*testing.T)) {
	t.Parallel()
	var eg errgroup.Group
	for name, test := range tests {
		eg.Go(func() error { t.Run(name, test); return nil })
	}
	require.NoError(t, eg.Wait())
}

func barrierIn(group func(*World) *Group) rankCall {
	return func(ctx context.Context, w *World) error { _, err := group(w).Barrier(ctx); return err }
}

// sumIn adds n ones of each rank in place, and checks that the given number of ranks have contributed.
func sumIn(group func(*World) *Group, n, ranks int) rankCall {
	return func(ctx context.Context, w *World) error {
		x := slices.Repeat([]int64{1}, n)
		_, err := group(w).AllReduce(ctx, I64(x), I64(x), Sum)
		if err == nil && (slices.Min(x) != int64(ranks) || slices.Max(x) != int64(ranks)) {
			return fmt.Errorf("the sums are from %d to %d, want %d", slices.Min(x), slices.Max(x), ranks)
		}
		return err
	}
}

func allToAllOf(n int) rankCall {
	return func(ctx context.Context, w *World) error {
		counts, in, out := slices.Repeat([]int{n}, w.Size()), make([]byte, n*w.Size()), make([]byte, n*w.Size())
		_, err := w.AllToAll(ctx, U8(out), U8(in), counts, counts)
		return err
	}
}

func receiveFrom(rank int) rankCall {
	return func(ctx context.Context, w *World) error { return w.Recv(ctx, U8(make([]byte, 8)), rank, 7) }
}

// losing requires that a call reports the loss of a rank.
func losing(rank int, call rankCall) rankCall {
	return func(ctx context.Context, w *World) error {
		err := call(ctx, w)
		if lost, ok := errors.AsType[*RankLost](err); !ok || !slices.Equal(lost.Slots, []int{rank}) {
			return fmt.Errorf("got %v, want the loss of rank %d", err, rank)
		}
		return nil
	}
}

// callAll runs one call on each rank, and returns their errors.
func callAll(ctx context.Context, ws []*World, calls ...rankCall) []error {
	return onAll(ws, func(w *World) error { return calls[w.Rank()](ctx, w) })
}

// requireEvictedAlone checks that the ranks in wrong have failed their probation, and that the others go on.
func requireEvictedAlone(ctx context.Context, t *testing.T, ws []*World, errs []error, says string, wrong ...int) {
	t.Helper()
	var others []*World
	for r, err := range errs {
		if !slices.Contains(wrong, r) {
			require.NoError(t, err, "rank %d", r)
			others = append(others, ws[r])
			continue
		}
		require.ErrorIs(t, err, ErrEvicted)
		require.Regexp(t, says, err.Error())
		require.ErrorContains(t, err, "World.Joined().Replacement")
	}
	all(t, others, func(w *World) error {
		for _, g := range w.Groups() {
			sum := sumIn(func(*World) *Group { return g }, 1, len(others))
			err := sum(ctx, w)
			if lossEpoch(err) != 0 {
				err = sum(ctx, w)
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
}

func TestProbationMismatch(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		joiner, others rankCall
		says           string
	}{
		"world": {barrierIn(worldsGroup), sumIn(worldsGroup, 1, 2),
			`it called barrier in the world's group, but ranks? [0-9-]+ called all_reduce\(8 bytes of \w+, sum\)`},
		"subgroup": {barrierIn(subgroupOf), sumIn(subgroupOf, 1, 2), `barrier in group \w+, but .* all_reduce`},
		"large":    {sumIn(worldsGroup, 50_000, 3), sumIn(worldsGroup, 100_000, 2), `400000 bytes.*800000 bytes`},
		"sizes":    {allToAllOf(3), allToAllOf(5), `all_to_all.*sends \d bytes`},
	} {
		t.Run(name, func(t *testing.T) {
			links(t, func(t *testing.T, cfg Config) {
				cfg.HeartbeatLimit = time.Minute
				for mode, others := range map[Mode]rankCall{Continue: c.others, Raise: losing(2, c.others)} {
					cfg.Options.Mode = mode
					ctx, ws := withJoiners(t, cfg, 3, 1)
					requireEvictedAlone(ctx, t, ws, callAll(ctx, ws, others, others, c.joiner), c.says, 2)
				}
			})
		})
	}
}

func TestProbationDeadlock(t *testing.T) {
	long.Slow(t)
	sum := sumIn(subgroupOf, 1, 2)
	fromAny := func(ctx context.Context, w *World) error {
		_, err := w.RecvAny(ctx, U8(make([]byte, 8)), 7)
		return err
	}
	named := func(ctx context.Context, w *World) error {
		_, err := w.Named(ctx, "for the start", []int{0, 1, 2}, Options{Timeout: time.Hour})
		return err
	}
	tests := map[string]func(*testing.T){}
	for name, c := range map[string]struct {
		links          string
		joiner, others rankCall
		says           string
	}{
		"one host":       {"auto", barrierIn(worldsGroup), sum, `barrier in the world's group, but .* all_reduce`},
		"tcp":            {"tcp", barrierIn(worldsGroup), sum, `barrier in the world's group, but .* all_reduce`},
		"new group":      {"tcp", named, sum, `all_gather.* but .* all_reduce`},
		"receive":        {"auto", receiveFrom(0), sum, `receive from rank 0, tag 7 .* but rank 0 called all_reduce`},
		"from any":       {"auto", fromAny, sum, `receive from any rank.* all_reduce`},
		"others receive": {"auto", barrierIn(subgroupOf), losing(2, receiveFrom(2)), `barrier.* receive from rank 2`},
	} {
		tests[name] = func(t *testing.T) {
			cfg := Config{Links: c.links}
			if c.links == "tcp" {
				cfg.HeartbeatLimit = time.Minute
			}
			ctx, ws := withJoiners(t, cfg, 3, 1)
			requireEvictedAlone(ctx, t, ws, callAll(ctx, ws, c.others, c.others, c.joiner), c.says, 2)
		}
	}
	for kind, wrong := range map[string]rankCall{"mismatch": barrierIn(subgroupOf), "deadlock": barrierIn(worldsGroup)} {
		for _, guilty := range [][]int{{1}, {2}, {1, 2}} {
			tests[fmt.Sprint(kind, " of joiners ", guilty)] = func(t *testing.T) {
				ctx, ws := withJoiners(t, Config{}, 3, 2)
				calls := slices.Repeat([]rankCall{sumIn(subgroupOf, 1, 3-len(guilty))}, 3)
				for _, r := range guilty {
					calls[r] = wrong
				}
				requireEvictedAlone(ctx, t, ws, callAll(ctx, ws, calls...), `barrier.* rank 0 called all_reduce`, guilty...)
			}
		}
		tests[kind+" in a world of two"] = func(t *testing.T) { // the joiner is the rank that breaks a tie
			cfg := Config{Links: "tcp", HeartbeatLimit: time.Minute}
			ctx, ws := withJoiners(t, cfg, 2, 0)
			require.NoError(t, ws[0].Leave(ctx))
			rejoined(t, ctx, ws, 0, cfg)
			requireEvictedAlone(ctx, t, ws, callAll(ctx, ws, wrong, sumIn(subgroupOf, 1, 1)), `barrier`, 0)
		}
	}
	tests["boundary"] = func(t *testing.T) { // rank 0 waits in a Boundary to admit rank 2
		cfg := Config{HeartbeatLimit: time.Minute}
		ctx, ws := withJoiners(t, cfg, 2, 1)
		asking, stop := context.WithCancel(ctx)
		defer stop()
		go func() { _, _ = Join(asking, Config{Rank: 2, Rejoin: true, Peers: []string{ws[0].Invite()}}) }()
		require.Eventually(t, func() bool { return ws[0].gate.boundary() != 0 }, time.Minute, time.Millisecond)
		boundary := func(ctx context.Context, w *World) error { _, err := w.Boundary(ctx, nil); return err }
		errs := callAll(ctx, ws, boundary, barrierIn(worldsGroup))
		requireEvictedAlone(ctx, t, ws, errs, "but rank 0 called Boundary", 1)
	}
	together(t, tests)
}

// None of these joiners has made a mistake, although each keeps the others waiting for longer than a deadlock may last.
func TestProbationIsPatient(t *testing.T) {
	long.Slow(t)
	const slow = 2500 * time.Millisecond
	cfg := Config{HeartbeatLimit: 400 * time.Millisecond} // a deadlock may last 1.2 s
	first, second := sumIn(worldsGroup, 1, 2), sumIn(subgroupOf, 1, 2)
	late := func(ctx context.Context, w *World) error {
		time.Sleep(slow)
		return first(ctx, w)
	}
	inOrder := func(ctx context.Context, w *World) error { return errors.Join(first(ctx, w), second(ctx, w)) }
	twoThreads := func(ctx context.Context, w *World) error {
		var eg errgroup.Group
		eg.Go(func() error { return second(ctx, w) })
		return errors.Join(late(ctx, w), eg.Wait())
	}
	together(t, map[string]func(*testing.T){
		"slow joiner": func(t *testing.T) {
			ctx, ws := withJoiners(t, cfg, 2, 1)
			require.NoError(t, errors.Join(callAll(ctx, ws, first, late)...))
		},
		"slow member": func(t *testing.T) {
			ctx, ws := withJoiners(t, cfg, 2, 1)
			require.NoError(t, errors.Join(callAll(ctx, ws, late, first)...))
		},
		"threads": func(t *testing.T) {
			ctx, ws := withJoiners(t, cfg, 2, 1)
			useTwoThreads(ctx, t, ws[0], 1)
			require.NoError(t, errors.Join(callAll(ctx, ws, inOrder, twoThreads)...))
		},
		"optional message": func(t *testing.T) {
			ctx, ws := withJoiners(t, cfg, 2, 1)
			polls := func(ctx context.Context, w *World) error {
				if err := receiveFrom(1)(within(t, slow), w); !errors.Is(err, context.DeadlineExceeded) {
					return fmt.Errorf("the receive ended with %v", err)
				}
				return first(ctx, w)
			}
			require.NoError(t, errors.Join(callAll(ctx, ws, polls, first)...))
		},
	})
}

// useTwoThreads has w send a message while another of its goroutines waits for one.
func useTwoThreads(ctx context.Context, t *testing.T, w *World, peer int) {
	waiting, stop := context.WithCancel(ctx)
	defer stop()
	ended := make(chan error, 1)
	go func() { ended <- receiveFrom(peer)(waiting, w) }()
	require.Eventually(t, func() bool { _, ok := w.messages.box.Waiting(); return ok }, time.Minute, time.Millisecond)
	require.NoError(t, w.Send(ctx, U8([]byte{0}), peer, 99))
	stop()
	require.ErrorIs(t, <-ended, context.Canceled)
}

// briefBarrier is a barrier of the world with a short timeout.
func briefBarrier(ctx context.Context, w *World) error {
	_, err := w.Do(ctx, &collectives.Call{Kind: collectives.Barrier, Deadline: 50 * time.Millisecond})
	return err
}

func TestProbationAtATimeout(t *testing.T) {
	cfg := Config{Links: "tcp", HeartbeatLimit: time.Minute}
	nothing := func(context.Context, *World) error { return nil }
	together(t, map[string]func(*testing.T){
		"a deadlock in a program with threads": func(t *testing.T) {
			ctx, ws := withJoiners(t, cfg, 2, 1)
			useTwoThreads(ctx, t, ws[0], 1)
			wrong := make(chan error, 1)
			go func() { wrong <- barrierIn(subgroupOf)(ctx, ws[1]) }()
			require.Eventually(t, func() bool { return ws[1].proc.waits.begun.Load() > 0 }, time.Minute, time.Millisecond)
			requireEvictedAlone(ctx, t, ws, []error{briefBarrier(ctx, ws[0]), <-wrong}, "deadlock", 1)
		},
		"the others are not late for a joiner's call": func(t *testing.T) {
			ctx, ws := withJoiners(t, cfg, 3, 1)
			requireEvictedAlone(ctx, t, ws, callAll(ctx, ws, nothing, nothing, briefBarrier), "barrier.*nothing", 2)
		},
		"a joiner that gives up fails no group": func(t *testing.T) {
			ctx, ws := withJoiners(t, cfg, 3, 1)
			require.ErrorIs(t, subgroupOf(ws[2]).Close(within(t, 10*time.Millisecond)), context.DeadlineExceeded)
			require.Eventually(t, func() bool { return len(ws[0].activeRanks()) == 2 }, time.Minute, time.Millisecond)
			all(t, ws[:2], func(w *World) error { return sumIn(subgroupOf, 1, 2)(ctx, w) })
		},
	})
}

func TestProbationRejectsAMessageOfTheWrongSize(t *testing.T) {
	t.Parallel()
	links(t, func(t *testing.T, cfg Config) {
		cfg.HeartbeatLimit = time.Minute
		for _, posted := range []bool{false, true} {
			ctx, ws := withJoiners(t, cfg, 2, 1)
			received := make(chan error, 1)
			receive := func() { received <- losing(1, receiveFrom(1))(ctx, ws[0]) }
			if posted {
				go receive()
				require.Eventually(t, func() bool { return ws[0].messages.box.Usage(1).Posted == 1 }, time.Minute, time.Millisecond)
			}
			require.NoError(t, ws[1].Send(ctx, U8(make([]byte, 3)), 0, 7))
			_ = ws[1].Send(ctx, U8(make([]byte, 8)), 0, 7) // it must not be taken for the first
			if !posted {
				require.Eventually(t, func() bool { return ws[0].messages.box.Usage(1).Messages == 2 }, time.Minute, time.Millisecond)
				receive()
			}
			errs := []error{<-received, barrierIn(worldsGroup)(ctx, ws[1])}
			requireEvictedAlone(ctx, t, ws, errs, "send with 3 bytes and tag 7, but rank 0 called receive with 8", 1)
			require.NoError(t, ws[0].messages.box.Audit(1))

			rejoined(t, ctx, ws, 1, Config{Links: cfg.Links, HeartbeatLimit: time.Minute})
			require.NoError(t, ws[1].Send(ctx, U8(make([]byte, 8)), 0, 7))
			require.NoError(t, receiveFrom(1)(ctx, ws[0]))
		}
	})
}

func TestProbationEnds(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		operations, boundariesAfterEach int
		want                            error
	}{
		{1, 5, ErrEvicted}, {2, 1, ErrMismatch},
		{probationOperations - 1, 0, ErrEvicted}, {probationOperations, 0, ErrMismatch},
	} {
		ctx, ws := withJoiners(t, Config{}, 2, 1)
		all(t, ws, func(w *World) (err error) {
			for i := 0; i < c.operations && err == nil; i++ {
				_, err = w.Barrier(ctx)
				for k := 0; k < c.boundariesAfterEach && err == nil; k++ {
					_, err = w.Boundary(ctx, nil)
				}
			}
			return err
		})
		errs := callAll(ctx, ws, sumIn(subgroupOf, 1, 1), barrierIn(subgroupOf))
		require.ErrorIs(t, errs[1], c.want, "%+v", c)
		require.Equal(t, c.want == ErrMismatch, errors.Is(errs[0], ErrMismatch), "%+v: %v", c, errs[0])
	}
}

func TestProbationDoesNotCoverEstablishedRanks(t *testing.T) {
	t.Parallel()
	ctx, ws := withJoiners(t, Config{}, 3, 1)
	sum := sumIn(subgroupOf, 1, 3)
	for _, err := range callAll(ctx, ws, barrierIn(subgroupOf), sum, sum) {
		require.ErrorIs(t, err, ErrMismatch)
	}
	all(t, ws, func(w *World) error { return sumIn(worldsGroup, 1, 3)(ctx, w) })
}

func TestProbationDelaysARepeatedMistake(t *testing.T) {
	t.Parallel()
	cfg := Config{HeartbeatLimit: time.Minute}
	ctx, ws := withJoiners(t, cfg, 2, 1)
	mistake := func() {
		requireEvictedAlone(ctx, t, ws, callAll(ctx, ws, sumIn(worldsGroup, 1, 1), barrierIn(worldsGroup)), "barrier", 1)
	}
	mistake()
	rejoined(t, ctx, ws, 1, cfg)
	mistake()
	refusal := make(chan string, 1)
	ws[0].proc.agent.Do(func() { refusal <- worldHost{ws[0]}.Refusal(1) })
	require.Contains(t, <-refusal, "rank 1 was evicted 2 times in a row")
}
