package ep

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// loadingRank is one of three ranks. All have the buffers "first" and "derived". Rank 2 also has one in a
// subgroup with each other rank, so no survivor knows all of its buffers.
type loadingRank struct {
	w       *pg.World
	names   []string
	buffers []*Buffer
	loaded  map[string][]int
	calls   []string
}

func (r *loadingRank) load(name string, experts []int) error {
	r.loaded[name], r.calls = experts, append(r.calls, name)
	return nil
}

// open is the same for a first start and a replacement.
func (r *loadingRank) open(ctx context.Context) error {
	cfg := Config{Experts: 6, TopK: 2, Hidden: 4, Replicas: 2, Policy: Rerun}
	first, err := New(ctx, r.w.Group, cfg)
	if err != nil {
		return err
	}
	cfg.Experts = 9
	derived, err := first.Derive(cfg)
	if err != nil {
		return err
	}
	r.names, r.buffers = []string{"first", "derived"}, []*Buffer{first, derived}
	for other := range 2 {
		if r.w.Rank() != other && r.w.Rank() != 2 {
			continue
		}
		name := fmt.Sprint("with ", other)
		g, err := r.w.Named(ctx, name, []int{other, 2}, pg.Options{})
		if err != nil {
			return err
		}
		buf, err := New(ctx, g, cfg)
		if err != nil {
			return err
		}
		r.names, r.buffers = append(r.names, name), append(r.buffers, buf)
	}
	for i, buf := range r.buffers {
		err = errors.Join(err, buf.LoadExperts(r.names[i]))
	}
	return err
}

func (r *loadingRank) step(ctx context.Context) error {
	for i, buf := range r.buffers {
		if have := r.loaded[r.names[i]]; !slices.Equal(have, buf.Experts()) {
			return fmt.Errorf("%s serves %v with the weights of %v", r.names[i], buf.Experts(), have)
		}
		if _, err := checkedStep(ctx, buf, randomBatch(1, uint64(buf.rank), 0, &buf.cfg, 8)); err != nil {
			return err
		}
	}
	return nil
}

func (r *loadingRank) admit(ctx context.Context) error {
	for ctx.Err() == nil {
		passed, err := r.w.Boundary(ctx, nil)
		if err != nil || len(passed.Joined) > 0 {
			return err
		}
		if err := r.step(ctx); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// loadingJob drives the ranks from the test's goroutine.
type loadingJob struct {
	t     *testing.T
	ctx   context.Context
	cfg   pg.Config
	ranks []*loadingRank
	hosts []string // by rank, a socket directory that stands for its host; nil: one host
}

// newLoadingJob returns a job that has lost rank 2.
func newLoadingJob(t *testing.T, cfg pg.Config, hosts ...string) *loadingJob {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	t.Cleanup(cancel)
	cfg.Size, cfg.Store, cfg.Metrics, cfg.HeartbeatLimit = 3, rendezvous.NewMem(), true, time.Minute
	j := &loadingJob{t: t, ctx: ctx, cfg: cfg, hosts: hosts, ranks: []*loadingRank{{}, {}, {}}}
	j.each(func(r *loadingRank, _ context.Context) error { return j.join(r, slices.Index(j.ranks, r), r.load) })
	j.each((*loadingRank).open)
	j.each((*loadingRank).step)
	require.NoError(t, j.ranks[2].w.Leave(ctx))
	j.ranks, j.cfg.Rejoin = j.ranks[:2], true
	j.each((*loadingRank).step)
	return j
}

func (j *loadingJob) join(r *loadingRank, rank int, load func(string, []int) error) (err error) {
	cfg := j.cfg
	cfg.Rank, cfg.LoadExperts, r.loaded = rank, load, map[string][]int{}
	if j.hosts != nil {
		cfg.SocketDir = j.hosts[rank]
	}
	r.w, err = pg.Join(j.ctx, cfg)
	if err == nil {
		j.t.Cleanup(func() { _ = r.w.Close() })
	}
	return err
}

func (j *loadingJob) each(f func(*loadingRank, context.Context) error) {
	j.t.Helper()
	var wg sync.WaitGroup
	failures := make([]error, len(j.ranks))
	for i, r := range j.ranks {
		wg.Go(func() { failures[i] = f(r, j.ctx) })
	}
	wg.Wait()
	require.NoError(j.t, errors.Join(failures...))
}

// move gives rank 2 only this expert of the first buffer.
func (j *loadingJob) move(expert int) {
	p := &route.Placement{Experts: 6, Ranks: 3, Replicas: slices.Repeat([][]int{{0, 1}}, 6), Spread: true}
	p.Replicas[expert] = []int{2, 0}
	j.each(func(r *loadingRank, _ context.Context) error { return r.buffers[0].SetPlacement(p) })
}

// enter admits r, checks that it loads nothing while the others wait, and runs a step with it.
func (j *loadingJob) enter(r *loadingRank, joined <-chan error) {
	j.each((*loadingRank).admit)
	require.NoError(j.t, <-joined)
	calls := len(r.calls)
	require.NoError(j.t, r.open(j.ctx))
	require.Len(j.t, r.calls, calls)
	j.ranks = append(j.ranks, r)
	j.each((*loadingRank).step)
}

func (j *loadingJob) atRisk() map[string]float64 {
	families, err := j.ranks[0].w.Metrics().Gather()
	require.NoError(j.t, err)
	values := map[string]float64{}
	for _, f := range families {
		if f.GetName() == "serry_ep_experts_at_risk" {
			for _, m := range f.Metric {
				values[m.Label[0].GetValue()] = m.Gauge.GetValue()
			}
		}
	}
	return values
}

func TestReplacementLoadsWhileOthersServe(t *testing.T) {
	bothLinks(t, func(t *testing.T, pc pg.Config) {
		j, r := newLoadingJob(t, pc), &loadingRank{}
		require.EqualValues(t, 6+9, j.atRisk()["rank"])
		loading, resume, joined := make(chan struct{}), make(chan struct{}), make(chan error, 1)
		go func() {
			joined <- j.join(r, 2, func(name string, experts []int) error {
				if len(r.calls) == 0 {
					close(loading)
					<-resume
				}
				return r.load(name, experts)
			})
		}()
		select {
		case <-loading:
		case err := <-joined:
			t.Fatalf("Join returned %v without loading", err)
		}
		j.move(4)
		j.each((*loadingRank).step)
		require.Zero(t, j.ranks[0].w.Newcomers())
		require.NoError(t, j.cfg.Store.Close()) // it need not outlast the load
		close(resume)
		j.enter(r, joined)
		require.Equal(t, []string{"derived", "first", "with 0", "with 1", "first"}, r.calls)
		require.EqualValues(t, 2, r.w.Incarnation(), "it was admitted once")
		require.Zero(t, j.atRisk()["rank"])
		j.each(func(r *loadingRank, ctx context.Context) error {
			return errors.Join(r.buffers[0].Close(ctx), r.buffers[2].Close(ctx))
		})
		require.Equal(t, map[string]float64{"rank": 0, "host": 0}, j.atRisk())
	})
}

func TestPlacementChangesJustBeforeAdmission(t *testing.T) {
	bothLinks(t, func(t *testing.T, pc pg.Config) {
		j, r, joined := newLoadingJob(t, pc), &loadingRank{}, make(chan error, 1)
		j.cfg.Store, j.cfg.Peers = nil, []string{j.ranks[1].w.Invite()}
		go func() { joined <- j.join(r, 2, r.load) }()
		asks := func() bool { return j.ranks[0].w.Newcomers() != pg.Set{} }
		require.Eventually(t, asks, time.Minute, time.Millisecond)
		j.move(4)
		j.each((*loadingRank).admit)
		j.each((*loadingRank).step) // without the replacement, which has left again
		j.enter(r, joined)
		require.Equal(t, []int{4}, r.loaded["first"])
	})
}

func TestFailedLoadCostsOnlyThatRank(t *testing.T) {
	j, broken := newLoadingJob(t, pg.Config{}), errors.New("no such checkpoint")
	fail := func(string, []int) error { return broken }
	epoch := j.ranks[0].w.Epoch()
	require.ErrorIs(t, j.join(&loadingRank{}, 2, fail), broken)
	require.ErrorContains(t, j.join(&loadingRank{}, -1, fail), "needs the rank")
	j.each((*loadingRank).step)
	require.Equal(t, epoch, j.ranks[0].w.Epoch())

	cfg := small(t, 3, 2, Rerun)
	withBuffer(t, 3, pg.Config{LoadExperts: fail}, cfg, func(ctx context.Context, w *pg.World, b *Buffer) error {
		var want error
		if w.Rank() == 2 {
			want = broken
			_ = b.LoadExperts("moe") // a program that ignores the error still serves nothing
		}
		if _, err := checkedStep(ctx, b, randomBatch(1, 0, 0, &cfg, 8)); !errors.Is(err, want) {
			return fmt.Errorf("got %v, want %v", err, want)
		}
		return nil
	})
}

func TestLoadExpertsRefusesBadCalls(t *testing.T) {
	j := newLoadingJob(t, pg.Config{})
	first := j.ranks[0].buffers[0]
	require.ErrorContains(t, first.LoadExperts(""), "empty")
	require.ErrorContains(t, first.LoadExperts("second"), `as "first" already`)
	derived, err := first.Derive(first.Config())
	require.NoError(t, err)
	require.ErrorContains(t, derived.LoadExperts("with 0"), "another buffer")
	j.each((*loadingRank).step)

	withBuffer(t, 1, pg.Config{}, small(t, 1, 1, Fail), func(_ context.Context, _ *pg.World, b *Buffer) error {
		err = b.LoadExperts("moe")
		return nil
	})
	require.ErrorContains(t, err, "pg.Config.LoadExperts")
}

func TestReplacementOnUsedHostWarns(t *testing.T) {
	log, err := os.CreateTemp(t.TempDir(), "")
	require.NoError(t, err)
	defer log.Close()
	cfg := pg.Config{Log: slog.New(slog.NewTextHandler(log, nil))}
	j := newLoadingJob(t, cfg, t.TempDir(), t.TempDir(), t.TempDir())
	replaceOn := func(host string) (logged string) {
		j.hosts[2] = host
		r, joined := &loadingRank{}, make(chan error, 1)
		go func() { joined <- j.join(r, 2, r.load) }()
		j.enter(r, joined)
		text, err := os.ReadFile(log.Name())
		require.NoError(t, err)
		return string(text)
	}
	require.NotContains(t, replaceOn(t.TempDir()), "moved_ranks")
	require.Zero(t, j.atRisk()["host"])
	require.NoError(t, j.ranks[2].w.Leave(j.ctx))
	j.ranks = j.ranks[:2]
	require.Contains(t, replaceOn(j.hosts[0]), "moved_ranks=[2]")
	require.Positive(t, j.atRisk()["host"])
	require.Zero(t, j.atRisk()["rank"])
}

// Rank 2 loads for three timeouts, or hangs.
func TestOnlyALoadWithoutProgressIsLate(t *testing.T) {
	long.Only(t)
	const timeout = 2 * time.Second
	for _, hangs := range []bool{false, true} {
		store, release := rendezvous.NewMem(), make(chan struct{})
		var ranks, waiting sync.WaitGroup
		for rank := range 3 {
			load := func(string, []int) error {
				if rank == 2 && hangs {
					<-release
				} else if rank == 2 {
					time.Sleep(3 * timeout)
				}
				return nil
			}
			group := map[bool]*sync.WaitGroup{true: &ranks, false: &waiting}[rank == 2]
			group.Go(func() {
				w, err := pg.Join(t.Context(), pg.Config{Rank: rank, Size: 3, Store: store, LoadExperts: load, Options: pg.Options{Timeout: timeout}})
				require.NoError(t, err)
				defer w.Close()
				for _, name := range []string{"first", "second"} {
					buf, err := New(t.Context(), w.Group, Config{Experts: 6, TopK: 2, Hidden: 4, Replicas: 2, Policy: Rerun})
					require.NoError(t, err)
					if err = buf.LoadExperts(name); rank == 2 && hangs {
						return
					}
					require.NoError(t, err)
				}
				result, err := w.Barrier(t.Context())
				require.NoError(t, err)
				require.Equal(t, !hangs, result.Active.Has(2))
			})
		}
		waiting.Wait()
		close(release)
		ranks.Wait()
	}
}
