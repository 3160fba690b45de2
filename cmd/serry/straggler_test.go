package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/observe/status"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
)

const (
	slowRank = 2
	slowBy   = 50 * time.Millisecond
)

// slowSteps runs a job of four ranks in which slowRank is late in every step, unless the job is "balanced".
func slowSteps(ctx context.Context, job string) error {
	cfg, err := pg.FromEnv(ctx)
	if err != nil {
		return err
	}
	cfg.MetricsAddr = "127.0.0.1:0"
	w, err := pg.Join(ctx, cfg)
	if err != nil {
		return err
	}
	step, err := slowStep(ctx, w, job)
	fmt.Println("metrics", w.MetricsAddr())
	for i := 0; err == nil; i++ {
		err = step(func() {
			if job == "balanced" && i%4 == w.Rank() || job != "balanced" && w.Rank() == slowRank {
				time.Sleep(slowBy)
			}
		})
	}
	return err
}

// slowStep returns one step of a job. The step calls compute where a real job would do its work.
func slowStep(ctx context.Context, w *pg.World, job string) (func(compute func()) error, error) {
	switch job {
	case "callbacks": // nobody calls Wait
		return func(compute func()) error {
			compute()
			work, err := w.Start(&collectives.Call{Kind: collectives.Barrier})
			if err != nil {
				return err
			}
			done := make(chan struct{})
			work.Then(func() { close(done) })
			<-done
			_, err = work.Outcome()
			return err
		}, nil
	case "chain": // rank 0 waits only for rank 1, which waits only for rank 3, which waits for slowRank
		var links []*pg.Group
		for _, ranks := range [][]int{{2, 3}, {1, 3}, {0, 1}} {
			g, err := w.Sub(ctx, ranks, pg.Options{})
			if err != nil {
				return nil, err
			}
			if g != nil {
				links = append(links, g)
			}
		}
		return func(compute func()) error {
			compute()
			for _, g := range links {
				if _, err := g.Barrier(ctx); err != nil {
					return err
				}
			}
			return nil
		}, nil
	case "experts":
		place, err := route.Contiguous(4, 4, 1)
		if err != nil {
			return nil, err
		}
		buf, err := ep.New(ctx, w.Group, ep.Config{Experts: 4, TopK: 1, Hidden: 1, Placement: place})
		return func(compute func()) error {
			x := make([]float32, 4)
			_, err := ep.Step(ctx, buf, x, []int32{0, 1, 2, 3}, []float32{1, 1, 1, 1}, func(ep.Handle, []float32) error {
				compute()
				return nil
			}, &ep.Output{Y: make([]float32, 4)})
			return err
		}, err
	}
	x := make([]float32, 64<<10)
	return func(compute func()) error {
		compute()
		_, err := w.AllReduce(ctx, pg.F32(x), pg.F32(x), pg.Sum)
		return err
	}, nil
}

// slowJob starts slowSteps on this host, or on two others, and returns its ranks.
func slowJob(t *testing.T, job string, hosts []*harness.Host) (ranks []*harness.Proc) {
	dir := t.TempDir()
	for r := range 4 {
		cmd := exec.Command(self(t), "--as", "rank", "slow="+job)
		cmd.Env = append(os.Environ(), fmt.Sprint("RANK=", r), "WORLD_SIZE=4", "SERRY_RENDEZVOUS=file://"+dir)
		var opts []harness.Option
		if hosts != nil {
			cmd.Env, opts = append(cmd.Env, "SERRY_SOCKET_IFNAME="+hosts[r/2].IP), append(opts, hosts[r/2].In())
		}
		p, err := harness.Spawn(fmt.Sprint("rank ", r), cmd, opts...)
		require.NoError(t, err)
		t.Cleanup(func() { p.Signal(syscall.SIGKILL); <-p.Done() })
		ranks = append(ranks, p)
	}
	return ranks
}

// awaitStragglers waits until so many ranks have been waiting for most of the time, and serry status names exactly the
// wanted ranks. A busy machine can make any rank a true straggler for a while.
func awaitStragglers(t *testing.T, job string, rank *harness.Proc, waiting int, want ...int) {
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		var out strings.Builder
		var ws []*status.World
		require.Zero(t, run([]string{"status", "--json", strconv.Itoa(rank.Pid())}, &out, &out), out.String())
		require.NoError(t, json.Unmarshal([]byte(out.String()), &ws))
		w := ws[0]
		waiters := slices.DeleteFunc(slices.Clone(w.Ranks), func(r status.Rank) bool { return r.WaitShare < 0.6 })
		require.GreaterOrEqual(t, len(waiters), waiting, "%s: %+v", job, w.Ranks)
		var named []int
		for _, s := range w.Stragglers {
			named = append(named, s.Rank)
		}
		require.Equal(t, want, named, "%s: %+v", job, w.Ranks)
	}, 2*time.Minute, 200*time.Millisecond)
}

func TestStatusNamesAStraggler(t *testing.T) {
	long.Slow(t)
	t.Parallel()
	jobs := map[string][]*harness.Proc{}
	for _, job := range []string{"sums", "callbacks", "chain", "experts", "balanced"} {
		jobs[job] = slowJob(t, job, nil)
	}
	for job, ranks := range jobs {
		if job != "balanced" {
			awaitStragglers(t, job, ranks[0], 3, slowRank)
		}
	}
	awaitStragglers(t, "balanced", jobs["balanced"][0], 4)

	addr, err := jobs["chain"][3].Line("metrics ", time.Minute)
	require.NoError(t, err)
	res, err := (&http.Client{Timeout: time.Minute, Transport: &http.Transport{DisableKeepAlives: true}}).Get("http://" + addr + "/metrics")
	require.NoError(t, err)
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	require.NoError(t, err)
	for _, series := range []string{`serry_wait_seconds_total\{world_rank="3"\}`, `serry_wait_for_rank_seconds_total\{world_rank="2"\}`} {
		require.Regexp(t, series+` [1-9]`, string(text))
	}
}

func TestStatusNamesAStragglerOfAnotherHost(t *testing.T) {
	t.Parallel()
	hosts := harness.Hosts(t, 2)
	jobs := map[string][]*harness.Proc{}
	for _, job := range []string{"sums", "experts"} {
		jobs[job] = slowJob(t, job, hosts)
	}
	for job, ranks := range jobs {
		awaitStragglers(t, job, ranks[0], 3, slowRank)
	}
}
