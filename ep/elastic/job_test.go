package elastic

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/epport"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// A job is six processes on three hosts. Each compares the bits of every output with those of a plain loop.

const jobRanks, jobExperts, jobTokens, jobTopK, rowTime = 6, 48, 32, 4, 500 * time.Microsecond

func TestMain(m *testing.M) {
	harness.Main(m, map[string]harness.Program{"rank": runJobRank, "sync": runSyncRank, "gpu": runGPURank})
}

func need[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

type jobArgs struct {
	Seed                                    uint64
	Slots, RebalanceEvery, MaxRows, MinSize int
	Arrays, PrimaryOnly, Overlap            bool
	Policy                                  ep.Policy
	Noise, Hot                              float64 // fractions of the time, and of the choices
	Sleeps                                  bool    // otherwise the experts' time is only counted
	Attention                               []int   // the ranks without slots

	Rank        int
	Dir, Listen string
	Rejoin      bool
}

// agreed is the part of a round that must be equal on all ranks.
type agreed struct {
	Round, Ranks, Repeats int
	Placement             uint64
	Speeds                []int
	Least, LeastFast      int // the fewest replicas of an expert: in all, and on healthy ranks
	Busy, SurvivesHost    bool
}

// round is a line of a rank's output.
type round struct {
	agreed
	Rows, Held int
	Draining   bool
	Refusal    string
	Time       time.Duration
}

// virtualMeter counts injected durations.
type virtualMeter struct {
	epport.WorkMeter
	rows int64
	busy time.Duration
}

func (v *virtualMeter) Totals() (int64, time.Duration) { return v.rows, v.busy }

type jobRank struct {
	jobArgs
	ctx    context.Context
	m      *Manager
	buf    *ep.Buffer
	random *rand.Rand
	meter  virtualMeter
	slots  []byte

	slowness, draining atomic.Int64 // the test sets these
}

func runJobRank(args []string, out io.Writer) error {
	r := &jobRank{ctx: context.Background()}
	need(0, json.Unmarshal([]byte(args[0]), &r.jobArgs))
	r.random = rand.New(rand.NewPCG(r.Seed, uint64(r.Rank)))
	r.slowness.Store(1)
	go r.obey()
	w := need(pg.Join(r.ctx, pg.Config{
		Rank: r.Rank, Size: jobRanks, Listen: r.Listen, Rejoin: r.Rejoin, MinSize: r.MinSize,
		Store: need(rendezvous.Open(r.ctx, "file://"+r.Dir)), Options: pg.Options{Timeout: limit},
		HeartbeatLimit: 20 * time.Second, Log: slog.Default(),
	}))
	r.open(w)
	n, _ := strconv.Atoi(string(w.Joined().Attach))
	if !r.Sleeps {
		r.meter.WorkMeter, r.m.speed.meter = r.m.speed.meter, &r.meter
		r.m.speed.now = func() time.Time { return time.UnixMilli(int64(n) * 250) }
	}
	for ; ; n++ {
		began := time.Now()
		need(w.Boundary(r.ctx, func() []byte { return []byte(strconv.Itoa(n)) }))
		line := r.sync(n)
		if line.Draining {
			done, err := r.m.Drain()
			if done {
				return w.Leave(r.ctx)
			} else if errors.Is(err, ErrNoRoom) {
				line.Refusal = err.Error()
			}
		}
		r.steps(&line)
		line.Time = time.Since(began)
		need(0, json.NewEncoder(out).Encode(line))
		if !r.Sleeps {
			time.Sleep(2 * time.Millisecond) // leaves the processor to a replacement that starts
		}
	}
}

func (r *jobRank) obey() {
	settings := map[string]*atomic.Int64{"slowness": &r.slowness, "draining": &r.draining}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		name, value := "", int64(0)
		need(fmt.Sscan(lines.Text(), &name, &value))
		settings[name].Store(value)
	}
}

// open makes the Buffer and the Manager. The one weight of expert e is e+1.
func (r *jobRank) open(w *pg.World) {
	r.buf = need(ep.New(r.ctx, w.Group, ep.Config{
		Experts: jobExperts, TopK: jobTopK, Hidden: 1, Replicas: 2, Policy: r.Policy, Uncovered: ep.Error,
		MaxRows: r.MaxRows,
	}))
	cfg := Config{
		Layers: 1, Experts: jobExperts, Slots: r.Slots, RebalanceEvery: r.RebalanceEvery,
		PrimaryOnly: r.PrimaryOnly, AvoidSlowRanks: true,
	}
	first := r.buf.Config().Placement
	if r.Attention != nil {
		first = r.placeOnExpertRanks()
	}
	if slices.Contains(r.Attention, r.Rank) {
		cfg.Slots = 0
	} else if r.Arrays {
		r.slots = make([]byte, r.Slots)
		cfg.Arrays = [][][]byte{{r.slots}}
	} else {
		cfg.Load = func(_ context.Context, _, e int) ([]byte, error) { return []byte{byte(e + 1)}, nil }
	}
	if r.Arrays && !r.Rejoin {
		cfg.Loaded = first.Resident(r.Rank)
	} else if !r.Rejoin {
		cfg.Initial = first
	}
	for slot, e := range cfg.Loaded {
		r.slots[slot] = byte(e + 1)
	}
	r.m = need(New(r.ctx, w.Group, cfg))
}

// placeOnExpertRanks gives each expert one replica.
func (r *jobRank) placeOnExpertRanks() *route.Placement {
	holders := slices.DeleteFunc([]int{0, 1, 2, 3, 4, 5}, func(rank int) bool { return slices.Contains(r.Attention, rank) })
	p := &route.Placement{Experts: jobExperts, Ranks: jobRanks}
	for e := range jobExperts {
		p.Replicas = append(p.Replicas, []int{holders[e%len(holders)]})
	}
	return p
}

func (r *jobRank) sync(n int) round {
	status := need(r.m.Sync(r.ctx))
	p := r.m.Placement(0)
	if status.Changed {
		need(0, r.buf.SetPlacement(p))
	}
	a := agreed{
		Round: n, Placement: p.Digest(), Speeds: r.m.Speeds(), Least: jobRanks, LeastFast: jobRanks,
		Busy: status.Busy, SurvivesHost: status.SurvivesHost,
	}
	for _, holders := range p.Replicas {
		fast := slices.DeleteFunc(slices.Clone(holders), func(rank int) bool { return a.Speeds[rank] < FullSpeed })
		a.Least, a.LeastFast = min(a.Least, len(holders)), min(a.LeastFast, len(fast))
	}
	return round{agreed: a, Held: len(r.buf.Experts()), Draining: r.draining.Load() != 0}
}

// steps runs one step, or two that overlap, and repeats them after a loss.
func (r *jobRank) steps(line *round) {
	todo := []ep.Batch{r.batch()}
	if r.Overlap {
		todo = append(todo, r.batch())
	}
	for len(todo) > 0 {
		var handles []ep.Handle
		var again []ep.Batch
		for _, in := range todo {
			handles = append(handles, need(r.buf.StartDispatchBatch(r.ctx, in)))
		}
		for _, h := range handles {
			need(0, h.Recv(r.ctx))
			need(0, h.StartCombine(r.ctx, r.compute(h)))
		}
		for i, h := range handles {
			y := make([]float32, jobTokens)
			report, err := h.Result(r.ctx, &ep.Output{Y: y})
			h.Release()
			if errors.As(err, new(*ep.RankLost)) {
				again = append(again, todo[i])
				continue
			}
			need(0, err)
			need(0, checkBits(todo[i], y))
			line.Rows, line.Ranks = report.Rows, report.Active.Len()
		}
		todo, line.Repeats = again, line.Repeats+len(again)
	}
}

func (r *jobRank) batch() (in ep.Batch) {
	x := make([]float32, jobTokens)
	for i := range jobTokens * jobTopK {
		e := r.random.Int32N(jobExperts)
		if r.random.Float64() < r.Hot {
			e = 0
		}
		x[i/jobTopK] = r.random.Float32()
		in.Experts, in.Weights = append(in.Experts, e), append(in.Weights, r.random.Float32())
	}
	in.X = pg.F32(x)
	r.m.Observe(0, in.Experts)
	return in
}

func (r *jobRank) compute(h ep.Handle) []float32 {
	y := make([]float32, h.Rows())
	for _, b := range h.Blocks() {
		for i := b.Offset; i < b.Offset+b.Count; i++ {
			y[i] = h.X()[i] * float32(r.m.Expert(0, b.Expert)[0])
		}
	}
	factor := float64(r.slowness.Load()) * (1 + r.Noise*(2*r.random.Float64()-1))
	d := time.Duration(float64(len(y))*factor) * rowTime
	if r.Sleeps {
		time.Sleep(d)
	}
	r.meter.rows += int64(len(y))
	r.meter.busy += d
	return y
}

func checkBits(in ep.Batch, y []float32) error {
	x, want := ep.As[float32](in.X.Data), make([]float32, len(y))
	for i, e := range in.Experts {
		want[i/jobTopK] += float32(float32(x[i/jobTopK]*float32(e+1)) * in.Weights[i])
	}
	if !slices.Equal(y, want) {
		return fmt.Errorf("the output is %v, want %v", y, want)
	}
	return nil
}

type job struct {
	testing.TB
	args  jobArgs
	hosts []*harness.Host
	ranks [jobRanks]*harness.Proc
	all   []*harness.Proc
}

func startJob(t testing.TB, args jobArgs) *job {
	args.Dir = t.TempDir()
	j := &job{TB: t, args: args, hosts: harness.Hosts(t, 3)}
	for rank := range j.ranks {
		j.start(rank)
	}
	j.args.Rejoin = true
	j.untilSettled(0, jobRanks)
	return j
}

func (j *job) start(rank int) {
	a, host := j.args, j.hosts[rank/2]
	a.Rank, a.Listen = rank, host.IP
	args := []string{string(need(json.Marshal(a)))}
	j.ranks[rank] = harness.Start(j, fmt.Sprint("rank ", rank), "rank", args, host.In())
	j.all = append(j.all, j.ranks[rank])
}

func (j *job) tell(rank int, setting string, value int) {
	require.NoError(j, j.ranks[rank].Tell("%s %d", setting, value))
}

func parseRound(line string) (r round) {
	need(0, json.Unmarshal([]byte(line), &r))
	return r
}

// until returns the first of a rank's future rounds that meets a condition.
func (j *job) until(rank int, what string, ok func(round) bool) (last round) {
	j.Helper()
	p := j.ranks[rank]
	_, err := p.Find(p.Count(), 2*limit, func(line string) bool {
		last = parseRound(line)
		return ok(last)
	})
	require.True(j, err == nil, "waiting for %s on rank %d: %+v\n%s", what, rank, last, p.Stderr())
	return last
}

func (j *job) untilSettled(rank, ranks int) round {
	j.Helper()
	return j.until(rank, fmt.Sprint(ranks, " settled ranks"), func(r round) bool {
		known := len(slices.DeleteFunc(slices.Clone(r.Speeds), func(speed int) bool { return speed == 0 }))
		whole := r.Ranks == ranks && known == ranks
		return whole && !r.Busy && r.Least >= 2
	})
}

func (j *job) kill(rank int) {
	j.ranks[rank].Signal(syscall.SIGKILL)
	<-j.ranks[rank].Done()
}

// drain returns when the ranks have exited with 0.
func (j *job) drain(ranks ...int) {
	j.Helper()
	for _, rank := range ranks {
		_ = j.ranks[rank].Tell("draining 1") // it may have been asked before, and have ended
	}
	for _, rank := range ranks {
		_, err := j.ranks[rank].Wait(2 * limit)
		require.NoError(j, err)
	}
}

// history checks that the ranks have agreed on every round so far, and returns the rounds.
func (j *job) history() map[int]agreed {
	rounds := map[int]agreed{}
	for _, p := range j.all {
		require.False(j, p.Crashed(), p.Stderr())
		lines := p.Lines()
		for _, line := range lines[:max(len(lines)-1, 0)] { // a victim's last one may differ
			r := parseRound(line).agreed
			if other, known := rounds[r.Round]; known {
				require.Equal(j, other, r)
			}
			rounds[r.Round] = r
		}
	}
	return rounds
}

// requireUndisturbed checks that no step was repeated, and that no expert ever lacked a replica.
func (j *job) requireUndisturbed() {
	for _, r := range j.history() {
		require.True(j, r.Repeats == 0 && r.Least >= 2, "%+v", r)
	}
}
