package ep

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// newArgs are the arguments of a rank process that uses a Buffer from New.
type newArgs struct {
	Rank, Size  int
	Dir, Listen string
	Links       string
	Rejoin      bool
	Config      Config
	Tokens      int
	Steps       int    // the least number of steps to run
	Epoch       uint64 // the rank continues until it has completed a step in this epoch
	Point       string // the fault point at which the rank dies, when it reaches it for the fifth time
}

func (a newArgs) start(t *testing.T, opts ...harness.Option) *harness.Proc {
	b, err := json.Marshal(a)
	require.NoError(t, err)
	return harness.Start(t, fmt.Sprintf("rank %d", a.Rank), "new", []string{string(b)}, opts...)
}

// newProgram checks each step against the reference, and prints its outcome.
func newProgram(args []string, out io.Writer) error {
	var a newArgs
	if err := json.Unmarshal([]byte(args[0]), &a); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	defer cancel()
	st, err := rendezvous.Open(ctx, "file://"+a.Dir)
	if err != nil {
		return err
	}
	if a.Config.GPU {
		if err := gputest.Load(); err != nil {
			return err
		}
		a.Config.Device = a.Rank % len(gpu.Devices())
	}
	faultpoint.InlineBytes = 256 // a low limit makes other hosts read the rows
	w, err := pg.Join(ctx, pg.Config{Rank: a.Rank, Size: a.Size, Store: st, Links: a.Links, Listen: a.Listen, Rejoin: a.Rejoin})
	if err != nil {
		return err
	}
	buf, err := New(ctx, w.Group, a.Config)
	if err != nil {
		return err
	}
	if a.Point != "" {
		faultpoint.Arm(a.Point, 5, nil)
	}
	i, _ := strconv.Atoi(string(w.Joined().Attach))
	for epoch := uint64(0); i < a.Steps || epoch < a.Epoch; i++ {
		if _, err := w.Boundary(ctx, func() []byte { return []byte(strconv.Itoa(i)) }); err != nil {
			return err
		}
		rep, err := checkedStep(ctx, buf, randomBatch(1, uint64(a.Rank), uint64(i), &a.Config, a.Tokens-i%2))
		var lost *RankLost
		switch {
		case errors.As(err, &lost) && a.Config.Policy == Fail:
			fmt.Fprintf(out, "step %d lost %v in epoch %d\n", i, lost.Lost, lost.Epoch)
		case err != nil:
			return fmt.Errorf("step %d: %w", i, err)
		case rep.Tainted > 0 && a.Config.Policy != Continue:
			return fmt.Errorf("step %d: %d tokens miss an expert that has a live replica", i, rep.Tainted)
		default:
			epoch = rep.Epoch
			fmt.Fprintf(out, "step %d epoch %d active %v reruns %d\n", i, rep.Epoch, rep.Active, rep.Reruns)
		}
	}
	if err := buf.Close(ctx); err != nil {
		return err
	}
	return w.Leave(ctx)
}

func spread(t *testing.T, cfg Config, ranks int) Config {
	p, err := route.Contiguous(cfg.Experts, ranks, 2)
	require.NoError(t, err)
	p.Spread, cfg.Placement = true, p
	return cfg
}

// survivorsAgree waits for the ranks to end, and checks that all ranks that ran a step report the same outcome. It returns the outcomes.
func survivorsAgree(t *testing.T, ps []*harness.Proc) string {
	outcomes, all := map[string]string{}, ""
	for _, p := range ps {
		code, err := p.Wait(10 * time.Minute)
		require.NoError(t, err)
		require.Zero(t, code)
		for _, line := range p.Lines() {
			step := strings.Fields(line)[1]
			if outcomes[step] == "" {
				outcomes[step], all = line, all+line+"\n"
			}
			require.Equal(t, outcomes[step], line)
		}
	}
	return all
}

// killAndReplace runs four ranks in the given number of network namespaces. Rank 0 is killed and replaced.
func killAndReplace(t *testing.T, a newArgs, namespaces int) {
	a.Size, a.Dir, a.Epoch, a.Config = 4, t.TempDir(), 3, spread(t, a.Config, 4)
	var hosts []*harness.Host
	if namespaces > 1 {
		hosts = harness.Hosts(t, namespaces)
	}
	start := func(a newArgs) *harness.Proc {
		if hosts == nil {
			return a.start(t)
		}
		h := hosts[a.Rank*namespaces/a.Size]
		a.Listen = h.IP
		return a.start(t, h.In())
	}
	var ps []*harness.Proc
	for a.Rank = range a.Size {
		ps = append(ps, start(a))
	}
	_, err := ps[0].Line("step 1 ", 5*time.Minute)
	require.NoError(t, err)
	ps[0].Signal(syscall.SIGKILL)
	_, _ = ps[0].Wait(time.Minute)
	a.Rank, a.Rejoin = 0, true
	ps[0] = start(a)
	outcomes := survivorsAgree(t, ps)
	require.Contains(t, outcomes, "active [0 1 2 3]")
	require.Equal(t, a.Config.Policy == Fail, strings.Contains(outcomes, "lost [0]"), outcomes)
	require.NotEmpty(t, ps[0].Lines(), "the replacement has made no step")
}

func TestNewThroughKillAndReplacement(t *testing.T) { throughKillAndReplacement(t, false) }

func TestGPUThroughKillAndReplacement(t *testing.T) {
	gputest.Use(t)
	throughKillAndReplacement(t, true)
}

// runGroup runs a group of cases as a subtest. On real GPUs the groups run at once, because a case mostly waits for the driver to create
// and destroy the contexts of its processes.
func runGroup(t *testing.T, name string, cases func(t *testing.T)) {
	t.Run(name, func(t *testing.T) {
		if gputest.Real() {
			t.Parallel()
		}
		cases(t)
	})
}

func throughKillAndReplacement(t *testing.T, onGPU bool) {
	if testing.Short() {
		t.Skip("starts processes")
	}
	for policy, layout := range []Layout{Fail: Flat, Rerun: Padded, Continue: PerRank} {
		cfg := Config{Experts: 16, TopK: 4, Hidden: 256, MaxTokens: 40, DType: BF16, FP8: true, Policy: Policy(policy), Layout: layout, GPU: onGPU}
		runGroup(t, fmt.Sprint("policy ", policy), func(t *testing.T) {
			for namespaces := 1; namespaces <= 2; namespaces++ {
				t.Run(fmt.Sprintf("%d namespaces", namespaces), func(t *testing.T) { killAndReplace(t, newArgs{Config: cfg, Tokens: 40}, namespaces) })
			}
		})
	}
}

func TestNewWithKillsAtFaultPoints(t *testing.T) { withKillsAtFaultPoints(t, false) }

func TestGPUWithKillsAtFaultPoints(t *testing.T) { withKillsAtFaultPoints(t, true) }

func withKillsAtFaultPoints(t *testing.T, onGPU bool) {
	if !faultpoint.Enabled {
		t.Skip("needs -tags faultpoint")
	}
	if onGPU {
		gputest.Use(t)
	}
	points := []string{faultpoint.EPDispatchEncode, faultpoint.EPDispatchWait, faultpoint.EPCombineEncode, faultpoint.EPCombineWait,
		faultpoint.SealBefore, faultpoint.SealAfter, faultpoint.DecideBefore, faultpoint.DecideAfter, faultpoint.PullAfter, faultpoint.ReturnBefore}
	for l, links := range []string{"auto", "tcp"} {
		runGroup(t, links, func(t *testing.T) {
			for i, point := range points {
				cfg := Config{Experts: 9, TopK: 3, Hidden: 64, Policy: Policy((i + l) % 3), GPU: onGPU}
				t.Run(point, func(t *testing.T) { killAtFaultPoint(t, cfg, links, i%3, point) })
			}
		})
	}
}

// killAtFaultPoint runs three ranks, one of which dies at a fault point.
func killAtFaultPoint(t *testing.T, cfg Config, links string, victim int, point string) {
	a := newArgs{Size: 3, Dir: t.TempDir(), Links: links, Config: spread(t, cfg, 3), Tokens: 6, Steps: 8, Epoch: 2}
	var ps []*harness.Proc
	for a.Rank = range a.Size {
		if dying := a; a.Rank == victim {
			dying.Point = point
			dying.start(t)
		} else {
			ps = append(ps, a.start(t))
		}
	}
	outcomes := survivorsAgree(t, ps)
	require.Equal(t, cfg.Policy == Fail, strings.Contains(outcomes, "lost"), outcomes)
}
