package moe

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"os/signal"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/ep/elastic"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

func TestMain(m *testing.M) { harness.Main(m, map[string]harness.Program{"rank": runWorker}) }

type workerArgs struct {
	Sizes          sizes
	Rank, Size     int
	Capacity       int
	Dir, Listen    string
	Rejoin         bool
	HeartbeatLimit time.Duration
}

// outcome is a line of a worker's output, for one Pass.
type outcome struct {
	Error       string
	Unavailable bool
	Attention   bool
	Loads, Rows int64
	Pause       time.Duration // the longest time between two successful steps since the previous line
}

func runWorker(args []string, out io.Writer) error {
	var a workerArgs
	if err := json.Unmarshal([]byte(args[0]), &a); err != nil {
		return err
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	store, err := rendezvous.Open(ctx, "file://"+a.Dir)
	if err != nil {
		return err
	}
	w, err := pg.Join(ctx, pg.Config{
		Rank: a.Rank, Size: a.Size, Capacity: a.Capacity, Listen: a.Listen, Rejoin: a.Rejoin, Store: store,
		Log:     slog.Default(),
		Options: pg.Options{Timeout: 5 * time.Minute}, HeartbeatLimit: a.HeartbeatLimit,
	})
	if err != nil {
		return err
	}
	var c counters
	var printing sync.Mutex
	var pauses pauseMeter
	passes := make(chan Pass)
	report := func(o outcome) {
		o.Loads, o.Rows, o.Pause = c.loads.Load(), c.rows.Load(), pauses.take()
		printing.Lock()
		defer printing.Unlock()
		_ = json.NewEncoder(out).Encode(o)
	}
	go func() {
		for a.Sizes.AttentionEvery > 0 && !a.Sizes.isAttention(a.Rank) { // an expert rank
			report(outcome{})
			time.Sleep(200 * time.Millisecond)
		}
		for random := rand.New(rand.NewPCG(uint64(a.Rank), 103)); ; time.Sleep(20 * time.Millisecond) {
			seed := random.Uint64()
			passes <- func(step Step) {
				o := outcome{Attention: a.Sizes.isAttention(a.Rank)}
				if err := a.Sizes.forward(pauses.wrap(step), seed); err != nil {
					o.Error, o.Unavailable = err.Error(), errors.Is(err, ErrUnavailable)
					time.Sleep(200 * time.Millisecond)
				}
				report(o)
			}
		}
	}()
	model := a.Sizes.modelOf(a.Rank, &c)
	model.Status = logRepairs()
	return Serve(ctx, w, model, passes)
}

// logRepairs returns a hook that logs each stage of a repair. A wait that fails shows the log.
func logRepairs() func(elastic.Status) {
	var last elastic.Status
	return func(s elastic.Status) {
		stage := s
		stage.FetchedBytes, stage.Changed = 0, false
		if stage != last {
			last = stage
			slog.Info("experts", "status", fmt.Sprintf("%+v", s))
		}
	}
}

// fleet is a worker process for each rank, on hosts that are network namespaces.
type fleet struct {
	testing.TB
	args  workerArgs
	hosts []*harness.Host
	ranks map[int]*harness.Proc
	all   []*harness.Proc
	began time.Time
}

func (f *fleet) start(ranks ...int) {
	for _, rank := range ranks {
		a, host := f.args, f.hosts[rank*len(f.hosts)/f.args.Capacity]
		a.Size = max(a.Size, rank+1)
		a.Rank, a.Listen = rank, host.IP
		args, err := json.Marshal(a)
		require.NoError(f, err)
		f.ranks[rank] = harness.Start(f, fmt.Sprint("rank ", rank), "rank", []string{string(args)}, host.In())
		f.all = append(f.all, f.ranks[rank])
	}
}

func (f *fleet) end(how syscall.Signal, ranks ...int) {
	for _, rank := range ranks {
		f.ranks[rank].Signal(how)
	}
	for _, rank := range ranks {
		_, err := f.ranks[rank].Wait(10 * time.Minute)
		require.True(f, how == syscall.SIGKILL || err == nil, "%v", err)
		delete(f.ranks, rank)
	}
}

func (f *fleet) parse(line string) (o outcome) {
	require.NoError(f, json.Unmarshal([]byte(line), &o))
	return o
}

// until waits on all ranks for a Pass that begins from now on, and meets a condition.
func (f *fleet) until(what string, ok func(outcome) bool) {
	from := map[int]int{}
	for rank, p := range f.ranks {
		from[rank] = p.Count() + overlap
	}
	for rank, p := range f.ranks {
		_, err := p.Find(from[rank], 10*time.Minute, func(line string) bool { return ok(f.parse(line)) })
		require.NoError(f, err, "waiting for %s on rank %d\n%s", what, rank, p.Stderr())
	}
	f.Logf("%4.0f s: %s", time.Since(f.began).Seconds(), what)
}

func (f *fleet) untilServing(what string) {
	f.until(what, func(o outcome) bool { return o.Error == "" && o.Attention == (o.Rows == 0) })
}

// check requires that every Pass so far has had the right sums, unless it may be unavailable.
func (f *fleet) check(mayBeUnavailable bool) (passes int, loads int64) {
	for _, p := range f.all {
		var o outcome
		for _, line := range p.Lines() {
			o, passes = f.parse(line), passes+1
			require.True(f, o.Error == "" || o.Unavailable && mayBeUnavailable, o.Error)
		}
		loads += o.Loads
	}
	return passes, loads
}

// startFleet returns when all ranks serve. Those that start later are replacements. There are at least 4 hosts,
// with at most 8 ranks each.
func startFleet(t testing.TB, size int, s sizes, heartbeatLimit time.Duration) (f *fleet, everybody []int) {
	hosts, capacity := max(size/8, 4), size
	if s.AttentionEvery > 0 { // it may grow by a host
		hosts, capacity = hosts+1, size+size/hosts
	}
	f = &fleet{TB: t, hosts: harness.Hosts(t, hosts), ranks: map[int]*harness.Proc{}, began: time.Now()}
	f.args = workerArgs{Sizes: s, Size: size, Capacity: capacity, Dir: t.TempDir(), HeartbeatLimit: heartbeatLimit}
	for rank := range size {
		everybody = append(everybody, rank)
	}
	f.start(everybody...)
	t.Cleanup(func() { // all at once, or the survivors' recoveries starve the clean-up
		for _, p := range f.all {
			p.Signal(syscall.SIGKILL)
		}
	})
	f.args.Rejoin = true
	f.untilServing("the start")
	return f, everybody
}

// throughLosses kills two ranks, replaces them, drains one, and loses a host. No other process ends or restarts.
func throughLosses(t *testing.T, size int, s sizes, heartbeatLimit time.Duration) {
	f, everybody := startFleet(t, size, s, heartbeatLimit)
	_, before := f.check(false)

	f.end(syscall.SIGKILL, 0, size-2)
	f.untilServing("the loss of two ranks")
	_, after := f.check(false)
	require.Greater(t, after, before, "experts were loaded again")
	f.start(0, size-2)
	f.untilServing("their replacements")
	f.end(syscall.SIGTERM, 1)
	f.start(1)
	f.untilServing("a drain and a replacement")
	f.check(false)

	left := size - size/len(f.hosts)
	host, fits := everybody[left:], left*s.Slots >= s.Experts
	f.end(syscall.SIGKILL, host...)
	f.until("the loss of a host", func(o outcome) bool { return o.Unavailable != fits })
	f.start(host...)
	f.untilServing("its return")
	f.end(syscall.SIGTERM, everybody...)
	passes, loads := f.check(!fits)
	t.Logf("%d passes; %d experts loaded at the start, and %d later", passes, before, loads-before)
}

func TestProductionShape(t *testing.T) {
	long.Only(t)
	for _, slots := range []int{9, 11} {
		t.Run(fmt.Sprint(32*slots, " slots"), func(t *testing.T) {
			throughLosses(t, 32, sizes{Layers: 58, Experts: 256, TopK: 8, Slots: slots, Arrays: true}, 40*time.Second)
		})
	}
}

func TestSmallProductionShape(t *testing.T) {
	long.Slow(t)
	throughLosses(t, 12, sizes{Layers: 4, Experts: 48, TopK: 8, Slots: 5, Arrays: true}, 15*time.Second)
}

// throughRoles grows by a host, and kills, replaces and drains ranks of both kinds. No Pass may fail.
func throughRoles(t *testing.T, size int, s sizes, heartbeatLimit time.Duration) {
	f, everybody := startFleet(t, size, s, heartbeatLimit)
	for rank := size; rank < f.args.Capacity; rank++ {
		everybody = append(everybody, rank)
	}
	f.start(everybody[size:]...)
	f.untilServing("a further host")
	for _, how := range []syscall.Signal{syscall.SIGKILL, syscall.SIGTERM} {
		f.end(how, 0, 1)
		f.untilServing(fmt.Sprintf("an attention rank and an expert rank have been %v", how))
		f.start(0, 1)
		f.untilServing("their replacements")
	}
	f.end(syscall.SIGTERM, everybody[:f.args.Capacity-size]...)
	f.untilServing("the drain of a host")
	f.end(syscall.SIGTERM, everybody[f.args.Capacity-size:]...)
	f.check(false)
}

// TestProductionShapeWithRoles has 8 attention ranks and 24 expert ranks.
func TestProductionShapeWithRoles(t *testing.T) {
	long.Only(t)
	throughRoles(t, 32, sizes{Layers: 58, Experts: 256, TopK: 8, Slots: 12, Arrays: true, AttentionEvery: 4}, 40*time.Second)
}

func TestSmallProductionShapeWithRoles(t *testing.T) {
	long.Slow(t)
	throughRoles(t, 8, sizes{Layers: 4, Experts: 24, TopK: 8, Slots: 7, Arrays: true, AttentionEvery: 2}, 15*time.Second)
}

// TestKimiLayout has Kimi K2's 384 experts in 512 slots, on 128 ranks of 16 hosts. On a few cores that is an extreme
// overload, under which any work that waiting causes keeps the job from making progress.
func TestKimiLayout(t *testing.T) {
	long.Alone(t)
	f, everybody := startFleet(t, 128, sizes{Layers: 4, Experts: 384, TopK: 8, Slots: 4}, 30*time.Second)
	f.end(syscall.SIGKILL, 9)
	f.untilServing("the loss of a rank")
	f.start(9)
	f.untilServing("its replacement")
	host := everybody[16:24]
	f.end(syscall.SIGKILL, host...)
	f.untilServing("the loss of a host")
	f.start(host...)
	f.untilServing("its return")
	f.end(syscall.SIGTERM, 5)
	f.untilServing("a drain")
	f.check(false)
}
