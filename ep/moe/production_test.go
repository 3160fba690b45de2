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

	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/internal/testing/long"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

func TestMain(m *testing.M) { harness.Main(m, map[string]harness.Program{"rank": runWorker}) }

type workerArgs struct {
	Sizes          sizes
	Rank, Size     int
	Dir, Listen    string
	Rejoin         bool
	HeartbeatLimit time.Duration
}

// outcome is a line of a worker's output, for one Pass.
type outcome struct {
	Error       string
	Unavailable bool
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
		Rank: a.Rank, Size: a.Size, Listen: a.Listen, Rejoin: a.Rejoin, Store: store, Log: slog.Default(),
		Options: pg.Options{Timeout: 5 * time.Minute}, HeartbeatLimit: a.HeartbeatLimit,
	})
	if err != nil {
		return err
	}
	var c counters
	var printing sync.Mutex
	var pauses pauseMeter
	passes := make(chan Pass)
	go func() {
		for random := rand.New(rand.NewPCG(uint64(a.Rank), 103)); ; time.Sleep(20 * time.Millisecond) {
			seed := random.Uint64()
			passes <- func(step Step) {
				var o outcome
				if err := a.Sizes.forward(pauses.wrap(step), seed); err != nil {
					o.Error, o.Unavailable = err.Error(), errors.Is(err, ErrUnavailable)
					time.Sleep(200 * time.Millisecond)
				}
				o.Loads, o.Rows, o.Pause = c.loads.Load(), c.rows.Load(), pauses.take()
				printing.Lock()
				defer printing.Unlock()
				_ = json.NewEncoder(out).Encode(o)
			}
		}
	}()
	return Serve(ctx, w, a.Sizes.model(&c), passes)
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
		a, host := f.args, f.hosts[rank*len(f.hosts)/f.args.Size]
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
	f.until(what, func(o outcome) bool { return o.Error == "" && o.Rows > 0 })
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
	f = &fleet{TB: t, hosts: harness.Hosts(t, max(size/8, 4)), ranks: map[int]*harness.Proc{}, began: time.Now()}
	f.args = workerArgs{Sizes: s, Size: size, Dir: t.TempDir(), HeartbeatLimit: heartbeatLimit}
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
