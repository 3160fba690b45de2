package elastic

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"math"
	"math/rand/v2"
	"os"
	"runtime"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/pg"
	"github.com/serry-project/serry/rendezvous"
)

// These benchmarks have DeepSeek's counts, with two arrays in each layer. They ignore b.N.
const bigLayers, bigExperts = 58, 256

// threadTime returns the CPU time that the calling thread spends in f.
func threadTime(f func()) time.Duration {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	var before, after unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &before)
	f()
	_ = unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &after)
	return time.Duration(after.Nano() - before.Nano())
}

func bigConfig(slots int, loaded []int) Config {
	cfg := Config{Layers: bigLayers, Experts: bigExperts, Slots: slots, Loaded: loaded, AvoidSlowRanks: true, RebalanceEvery: -1}
	cfg.LoadSlot = func(context.Context, int, int, int) error { return nil }
	for range bigLayers {
		cfg.Arrays = append(cfg.Arrays, [][]byte{make([]byte, 8*slots), make([]byte, 8*slots)})
	}
	return cfg
}

type syncArgs struct {
	Rank, Slots int
	Dir, Listen string
	Rejoin      bool
}

// syncLine describes a Sync.
type syncLine struct {
	CPU        time.Duration
	Ranks      int
	Busy, Slow bool
}

// runSyncRank calls only Boundary and Sync. The lines "skew" and "slow" on its input shift the loads, and slow it down.
func runSyncRank(args []string, out io.Writer) error {
	var a syncArgs
	need(0, json.Unmarshal([]byte(args[0]), &a))
	ctx, command := context.Background(), new(atomic.Value)
	go func() {
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			command.Store(lines.Text())
		}
	}()
	w := need(pg.Join(ctx, pg.Config{
		Rank: a.Rank, Size: 32, Listen: a.Listen, Rejoin: a.Rejoin, Store: need(rendezvous.Open(ctx, "file://"+a.Dir)),
		Options: pg.Options{Timeout: 5 * time.Minute}, HeartbeatLimit: time.Minute, Log: slog.New(slog.DiscardHandler),
	}))
	var loaded []int
	if !a.Rejoin {
		loaded = need(route.Contiguous(bigExperts, 32, 1)).Resident(a.Rank)
	}
	m := need(New(ctx, w.Group, bigConfig(a.Slots, loaded)))
	meter, slowness, random := &virtualMeter{WorkMeter: m.speed.meter}, time.Duration(1), rand.New(rand.NewPCG(1, 1))
	m.speed.meter = meter
	for last := time.Now(); ; time.Sleep(50 * time.Millisecond) {
		switch command.Swap("") {
		case "skew":
			for i := range m.counts {
				m.counts[i] = int64(2000 * math.Exp(random.NormFloat64()/2))
			}
			m.cfg.RebalanceEvery = 1
		case "slow":
			slowness = 5
		}
		meter.rows, meter.busy, last = meter.rows+100, meter.busy+time.Since(last)*slowness/6, time.Now()
		need(w.Boundary(ctx, nil))
		var status Status
		line := syncLine{CPU: threadTime(func() { status = need(m.Sync(ctx)) })}
		if m.sinceLoads == 0 {
			m.cfg.RebalanceEvery = -1
		}
		line.Busy, line.Ranks = status.Busy, len(m.last.roster.withSlots())
		line.Slow = m.Placement(0).Shares != nil
		need(0, json.NewEncoder(out).Encode(line))
	}
}

// BenchmarkLongestSync runs 32 ranks on 4 hosts. For each event it reports the CPU time of the longest Sync, as the
// median and the maximum over the ranks. It needs root.
func BenchmarkLongestSync(b *testing.B) {
	for _, slots := range []int{9, 18} {
		b.Run(fmt.Sprint(32*slots, " slots"), func(b *testing.B) {
			hosts, a := harness.Hosts(b, 4), syncArgs{Slots: slots, Dir: b.TempDir()}
			ranks, seen := map[int]*harness.Proc{}, map[*harness.Proc]int{}
			start := func(rank int) {
				a.Rank, a.Listen = rank, hosts[rank/8].IP
				ranks[rank] = harness.Start(b, fmt.Sprint("rank ", rank), "sync", []string{string(need(json.Marshal(a)))}, hosts[rank/8].In())
			}
			parse := func(text string) (l syncLine) { need(0, json.Unmarshal([]byte(text), &l)); return l }
			until := func(ok func(syncLine) bool) {
				_, err := ranks[0].Find(ranks[0].Count(), 10*time.Minute, func(text string) bool { return ok(parse(text)) })
				require.NoError(b, err, ranks[0].Stderr())
			}
			settle := func(event string) {
				until(func(l syncLine) bool { return l.Ranks == len(ranks) && !l.Busy })
				var longest []float64
				for _, p := range ranks {
					lines, most := p.Lines(), time.Duration(0)
					for _, text := range lines[seen[p]:] {
						most = max(most, parse(text).CPU)
					}
					longest, seen[p] = append(longest, 1000*most.Seconds()), len(lines)
				}
				slices.Sort(longest)
				b.ReportMetric(longest[len(longest)/2], event+"-median-ms")
				b.ReportMetric(longest[len(longest)-1], event+"-max-ms")
			}
			for rank := range 32 {
				start(rank)
			}
			settle("start")
			time.Sleep(3 * time.Second)
			settle("nothing") // for comparison: only the small AllGather
			ranks[31].Signal(syscall.SIGKILL)
			delete(ranks, 31)
			settle("loss")
			a.Rejoin = true
			start(31)
			settle("rejoin")
			require.NoError(b, ranks[0].Tell("skew"))
			until(func(l syncLine) bool { return l.Busy })
			settle("rebalance")
			require.NoError(b, ranks[5].Tell("slow"))
			until(func(l syncLine) bool { return l.Slow })
			settle("slow")
			b.ReportMetric(0, "ns/op")
		})
	}
}

// BenchmarkSyncFunctions times, for 320 ranks, what Sync computes on the caller's thread, without the collectives.
// A joiner has the most to do, because everything is new to it. Each case is the longest of 20 calls.
func BenchmarkSyncFunctions(b *testing.B) {
	const ranks, slots = 320, 3
	w := need(pg.Join(b.Context(), pg.Config{Size: 1, Store: rendezvous.NewMem()}))
	defer w.Close()
	p := need(route.Contiguous(bigExperts, ranks, 2))
	var messages [][]byte
	var m *Manager
	for rank := ranks - 1; rank >= 0; rank-- {
		m = need(New(b.Context(), w.Group, bigConfig(slots, p.Resident(rank))))
		m.self.host, m.status.Version = uint64(1+rank/8), 1
		messages = slices.Insert(messages, 0, new(need(m.describeSelf(true))).encode(nil))
		defer m.Close()
	}
	regroup := func() {
		m.send = new(need(m.describeSelf(true))).encode(m.send[:0])
		s := survey{roster: make(roster, ranks), loads: make([]int64, len(m.counts)), regrouped: true}
		for rank, message := range messages {
			need(0, s.roster[rank].parse(message, m.last.roster.at(rank)))
		}
		s.checksums, _, _ = s.roster.check(parseChecksums(m.last.checksums.encode()))
		m.last = s
		m.install(&proposal{arrangement: arrange(s.roster, false), differs: true, next: repair}, true)
	}
	var prepared proposal
	speeds := slices.Repeat([]int{FullSpeed}, ranks)
	speeds[5] = 20
	for _, c := range []struct {
		unit          string
		before, timed func()
	}{
		{"joiner-ms", func() { m.last.roster = nil }, regroup},
		{"member-ms", func() {}, regroup},
		{"switch-ms", func() { prepared = proposeShares(m.serving, speeds, m.counts) }, func() { m.adopt(&prepared) }},
		{"background-ms", func() {}, func() { m.last.propose(m.serving, false); proposeShares(m.serving, speeds, m.counts) }},
	} {
		var longest time.Duration
		for range 20 {
			c.before()
			longest = max(longest, threadTime(c.timed))
		}
		b.ReportMetric(1000*longest.Seconds(), c.unit)
	}
	b.ReportMetric(0, "ns/op")
}
