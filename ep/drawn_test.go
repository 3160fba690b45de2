package ep

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/gpu/gputest"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// These tests draw everything together: hosts, plans, up to four steps in flight, each rank's own order of waits,
// layouts, policies, mistakes (drawnstep_test.go), kills, hung callers and replacements. Each rank compares its
// outputs with the reference and its errors with their causes. The test compares the ranks with each other.

func TestDrawnSteps(t *testing.T) {
	if faultpoint.Enabled {
		t.Skip("TestDrawnStepsWithFaultPoints runs instead")
	}
	runDrawnWorlds(t, 100, 5)
}

// This build also poisons the memory that is given back.
func TestDrawnStepsWithFaultPoints(t *testing.T) {
	if !faultpoint.Enabled {
		t.Skip("needs -tags faultpoint")
	}
	runDrawnWorlds(t, 0, 20)
}

func runDrawnWorlds(t *testing.T, firstSeed, longWorlds uint64) {
	worlds, rounds := uint64(1), 60
	if long.Enabled {
		worlds, rounds = longWorlds, 420
	}
	counts := map[string]int{}
	for seed := firstSeed; seed < firstSeed+worlds; seed++ {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			drawnWorld{Seed: seed, Rounds: rounds, Dir: t.TempDir()}.run(t, counts)
		})
	}
	t.Log(counts)
}

// drawnWorld holds the arguments of a rank.
type drawnWorld struct {
	Seed         uint64
	Rounds, Rank int
	Dir, Listen  string
	Rejoin       bool
}

func (a drawnWorld) hosts() []int {
	return [][]int{{0, 1, 0, 1, 1}, {0, 1, 0, 1, 1, 2}, {0, 0, 0, 0, 0}, {0, 0, 0, 0, 1}}[a.Seed%4]
}

func (a drawnWorld) onGPU() bool { return a.Seed%5 == 4 }

func (a drawnWorld) options() pg.Options {
	plans := []plan.ID{plan.TwoLevel, plan.TwoLevel, plan.TwoLevel, plan.Auto, plan.TwoLevel, plan.OneShot, plan.Auto}
	return pg.Options{Plan: plans[a.Seed%7], AnyOrder: a.Seed%3 != 2, Timeout: time.Minute}
}

// run starts the ranks, replaces each victim, and adds the outcomes of the steps to counts.
func (a drawnWorld) run(t *testing.T, counts map[string]int) {
	if a.onGPU() {
		gputest.Use(t)
	}
	hosts, ranks := harness.Hosts(t, 3), map[*harness.Proc]int{}
	ended := make(chan *harness.Proc, len(a.hosts()))
	start := func(rank int) {
		host := hosts[a.hosts()[rank]]
		a.Rank, a.Listen = rank, host.IP
		p := harness.Start(t, fmt.Sprint("rank ", rank), "drawn", []string{string(must(json.Marshal(a)))}, host.In())
		ranks[p] = rank
		go func() {
			<-p.Done()
			ended <- p
		}()
	}
	for rank := range a.hosts() {
		start(rank)
	}
	a.Rejoin = true
	outcomes := map[string]string{}
	for len(ranks) > 0 {
		p := <-ended // the ranks have a deadline
		rank, victim := ranks[p], false
		delete(ranks, p)
		for _, line := range p.Lines() {
			step, outcome, _ := strings.Cut(line, ": ")
			if outcomes[step] == "" {
				outcomes[step] = outcome
				kind, _, _ := strings.Cut(outcome, ",")
				counts[kind]++
				counts[strings.Fields(step)[0]+"s"]++
			}
			require.Equal(t, outcomes[step], outcome, "rank %d disagrees on %s", rank, step)
			victim = strings.HasPrefix(step, "victim")
			if victim { // its last results may differ from the survivors'
				break
			}
		}
		_, err := p.Wait(time.Minute)
		require.False(t, p.Crashed(), p.Stderr())
		if victim {
			require.ErrorContains(t, err, "signal: killed")
			start(rank)
		} else {
			require.NoError(t, err)
		}
	}
	require.Positive(t, counts["right"])
	require.Positive(t, counts["hangs"])
	require.Positive(t, counts["dies"])
}

// drawnRank is the program of one rank.
type drawnRank struct {
	drawnWorld
	ctx   context.Context
	world *pg.World
	buf   *Buffer
	out   io.Writer

	sinceJoin int // rounds since the last admission
}

func drawnProgram(args []string, out io.Writer) error {
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Minute)
	defer cancel()
	r := &drawnRank{ctx: ctx, out: out}
	must(0, json.Unmarshal([]byte(args[0]), &r.drawnWorld))
	cfg := Config{Experts: drawnExperts, TopK: 4, Hidden: 8, Replicas: 1, Quiet: true}
	if r.onGPU() {
		must(0, gputest.Load())
		cfg.GPU, cfg.Device = true, r.Rank%len(gpu.Devices())
	}
	faultpoint.InlineBytes = 1024 // small steps then need streams and credits too
	size := len(r.hosts())
	r.world = must(pg.Join(ctx, pg.Config{Rank: r.Rank, Size: size, Listen: r.Listen, Rejoin: r.Rejoin,
		Store: must(rendezvous.Open(ctx, "file://"+r.Dir)), Options: r.options(), HeartbeatLimit: 10 * time.Second}))
	r.buf = must(New(ctx, r.world.Group, cfg))
	for n, _ := strconv.Atoi(string(r.world.Joined().Attach)); ; n++ {
		passed := must(r.world.Boundary(ctx, func() []byte { return []byte(strconv.Itoa(n)) }))
		r.sinceJoin++
		if len(passed.Joined) > 0 {
			r.sinceJoin = 0
		}
		active := must(r.world.Barrier(ctx)).Active
		if n >= r.Rounds && active.Len() == size {
			return errors.Join(r.buf.Close(ctx), r.world.Leave(ctx))
		}
		if err := r.round(n, active); err != nil {
			return fmt.Errorf("round %d: %w", n, err)
		}
	}
}

// round runs up to four overlapping steps. Some rounds have a victim, which dies or hangs after one of its calls.
func (r *drawnRank) round(n int, active pg.Set) error {
	shared := rand.New(rand.NewPCG(r.Seed, uint64(n)))
	own := rand.New(rand.NewPCG(shared.Uint64(), uint64(r.Rank)))
	steps := make([]*drawnStep, 1+shared.IntN(4))
	for i := range steps {
		steps[i] = r.drawStep(fmt.Sprintf("step %d.%d", n, i), shared, own)
	}
	victim := -1
	if n%12 == 3 && n < r.Rounds && active.Len() >= len(r.hosts())-1 {
		victim = active.Slots()[shared.IntN(active.Len())]
	}
	hangs := victim >= 0 && n%144 == 3
	var timeout time.Duration
	if hangs {
		timeout = 3 * time.Second
	}
	must(0, r.buf.SetTimeout(timeout))
	calls := r.order(steps, shared, own, timeout)
	last := own.IntN(len(calls))
	if r.onGPU() {
		gpuOf(r.buf).move(r.ctx, &Batch{}, &Output{})
	}
	if hangs { // one more step must miss the victim, even if it hangs after its last call
		s := r.drawStep(fmt.Sprintf("step %d.last", n), shared, own)
		calls = append(calls, s.start, s.recv, s.combine, s.result)
	}
	if victim == r.Rank {
		fmt.Fprintf(r.out, "victim %d: %s\n", n, map[bool]string{true: "hangs", false: "dies"}[hangs])
	}
	for i, call := range calls {
		if err := call(); err != nil {
			return err
		}
		if own.IntN(6) == 0 {
			time.Sleep(time.Duration(own.IntN(3000)) * time.Microsecond)
		}
		if victim == r.Rank && i == last {
			r.fall(hangs, time.Duration(own.IntN(2000))*time.Microsecond)
		}
	}
	if victim == r.Rank {
		<-r.ctx.Done()
	}
	return nil
}

// fall kills this process after a delay. If hangs is set, it first blocks until it has been evicted.
func (r *drawnRank) fall(hangs bool, delay time.Duration) {
	kill := func() { _ = syscall.Kill(os.Getpid(), syscall.SIGKILL) }
	if hangs {
		must(0, awaitEviction(r.ctx, r.world))
		kill()
	}
	time.AfterFunc(delay, kill)
}

// order returns the calls of a round. All ranks start halves and barriers in the same order, but each waits where
// it likes. No wait then depends on a later call, so there is no real cycle.
func (r *drawnRank) order(steps []*drawnStep, shared, own *rand.Rand, timeout time.Duration) (calls []func() error) {
	for started, combined, ended := 0, 0, 0; combined < len(steps); {
		switch draw := shared.IntN(6); {
		case draw == 0 && !r.onGPU(): // a step on a GPU advances only within the Buffer's calls
			calls = append(calls, func() error {
				return errOf(r.world.Do(r.ctx, &collectives.Call{Kind: collectives.Barrier, Deadline: timeout}))
			})
		case started < len(steps) && (draw < 4 || started == combined):
			calls = append(calls, steps[started].start)
			started++
		default:
			calls = append(calls, steps[combined].combine)
			combined++
		}
		if started > combined && own.IntN(2) == 0 {
			calls = append(calls, steps[combined+own.IntN(started-combined)].recv)
		}
		for ; ended < combined && own.IntN(3) == 0; ended++ {
			calls = append(calls, steps[ended].result)
		}
	}
	for _, i := range own.Perm(len(steps)) {
		calls = append(calls, steps[i].result)
	}
	return calls
}
