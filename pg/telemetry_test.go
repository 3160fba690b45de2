package pg

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/testing/harness"
	"github.com/serry-project/serry/pg/internal/flight"
	"github.com/serry-project/serry/rendezvous"
)

type toldArgs struct {
	Rank, Size int
	Dir, Dumps string
	Rejoin     bool
	Timeout    time.Duration
}

func (a toldArgs) start(t testing.TB) *harness.Proc {
	b, _ := json.Marshal(a)
	return harness.Start(t, fmt.Sprintf("rank %d", a.Rank), "told", []string{string(b)})
}

// commandedProgram is a rank that follows commands on stdin: "reduce N", or "admit", which reduces until a joiner is admitted.
func commandedProgram(args []string, out io.Writer) error {
	var a toldArgs
	if err := json.Unmarshal([]byte(args[0]), &a); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Minute)
	defer cancel()
	st, err := rendezvous.Open(ctx, "file://"+a.Dir)
	if err != nil {
		return err
	}
	w, err := Join(ctx, Config{
		Rank: a.Rank, Size: a.Size, Store: st, Rejoin: a.Rejoin, Options: Options{Timeout: a.Timeout}, MetricsAddr: "127.0.0.1:0", DumpDir: a.Dumps,
		Log: slog.New(slog.NewTextHandler(os.Stderr, nil)),
	})
	if err != nil {
		return err
	}
	fmt.Fprintf(out, "metrics http://%s\n", w.MetricsAddr())
	x, y := make([]int64, 1), make([]int64, 1)
	step := func() (came bool, err error) {
		p, err := w.Boundary(ctx, nil)
		if err == nil {
			_, err = w.AllReduce(ctx, I64(y), I64(x), dtype.Sum)
		}
		return len(p.Joined) > 0, err
	}
	if a.Rejoin {
		if _, err := step(); err != nil {
			return err
		}
	}
	for sc := bufio.NewScanner(os.Stdin); sc.Scan(); {
		n := 0
		_, _ = fmt.Sscanf(sc.Text(), "reduce %d", &n)
		var err error
		for came := false; err == nil && (n > 0 || sc.Text() == "admit" && !came); n-- {
			came, err = step()
		}
		if err != nil {
			fmt.Fprintf(out, "error %v\n", err)
			os.Exit(3) // exit on an error, as a real program does
		}
		fmt.Fprintf(out, "did %s\n", sc.Text())
	}
	return nil
}

func do(t *testing.T, what string, ps ...*harness.Proc) {
	t.Helper()
	for _, p := range ps {
		require.NoError(t, p.Tell("%s", what))
	}
	for _, p := range ps {
		_, err := p.Line("did "+what, time.Minute)
		require.NoError(t, err)
	}
}

func get(t *testing.T, url string) io.ReadCloser {
	t.Helper()
	res, err := http.Get(url)
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, res.StatusCode, url)
	t.Cleanup(func() { res.Body.Close() })
	return res.Body
}

// scraped holds the result of one scrape: the value of each series, by the name that Prometheus writes. For a histogram, the value is its
// count.
func scraped(t *testing.T, p *harness.Proc) map[string]float64 {
	t.Helper()
	url, err := p.Line("metrics ", time.Minute)
	require.NoError(t, err)
	parser := expfmt.NewTextParser(model.UTF8Validation)
	fs, err := parser.TextToMetricFamilies(get(t, url+"/metrics"))
	require.NoError(t, err)
	got := map[string]float64{}
	for name, f := range fs {
		for _, m := range f.Metric {
			var ls []string
			for _, l := range m.Label {
				ls = append(ls, l.GetValue())
			}
			v := m.GetCounter().GetValue() + m.GetGauge().GetValue()
			if f.GetType() == dto.MetricType_HISTOGRAM {
				v = float64(m.GetHistogram().GetSampleCount())
			}
			got[strings.TrimPrefix(name, "serry_")+" "+strings.Join(ls, " ")] = v
		}
	}
	return got
}

func has(t *testing.T, got map[string]float64, want map[string]float64) {
	t.Helper()
	for k, v := range want {
		x, ok := got[k]
		require.True(t, ok, "%s is not there: %v", k, got)
		require.Equal(t, v, x, k)
	}
}

// A world of processes is scraped while it runs, after a kill, and after the replacement has joined.
func TestScrape(t *testing.T) {
	t.Parallel()
	dir, ps := t.TempDir(), make([]*harness.Proc, 3)
	for r := range ps {
		ps[r] = toldArgs{Rank: r, Size: 3, Dir: dir}.start(t)
	}
	do(t, "reduce 40", ps...)
	for r, p := range ps {
		has(t, scraped(t, p), map[string]float64{
			"epoch ": 1, "active_ranks ": 3, "member ": 1, "slot ": float64(r), "incarnation ": 1, "operations_in_flight ": 0, "groups ": 1,
			"operations_total world all_reduce ok": 40, "operation_bytes_total world all_reduce": 320,
			"operation_duration_seconds world all_reduce": 40, "operations_total world boundary ok": 40,
			"evictions_total ": 0, "detections_total robust_futex": 0, "rejoins_total ": 0,
		})
	}
	require.NoError(t, ps[0].Tell("reduce 1")) // rank 0 now waits for the others
	require.Eventually(t, func() bool { return scraped(t, ps[0])["operations_in_flight "] == 1 }, 20*time.Second, 10*time.Millisecond)
	do(t, "reduce 1", ps[1], ps[2])
	_, err := ps[0].Line("did reduce 1", time.Minute)
	require.NoError(t, err)

	ps[2].Signal(syscall.SIGKILL)
	_, _ = ps[2].Wait(time.Minute)
	do(t, "reduce 9", ps[:2]...)
	seen := map[string]float64{}
	for _, p := range ps[:2] {
		got := scraped(t, p)
		has(t, got, map[string]float64{"epoch ": 2, "active_ranks ": 2, "world_ranks ": 3, "evictions_total ": 1, "operations_total world all_reduce ok": 50})
		sum := 0.0
		for k, v := range got {
			if cause, ok := strings.CutPrefix(k, "detections_total "); ok {
				seen[cause] += v
				sum += v
			}
		}
		require.Equal(t, 1.0, sum, "%v", seen)
	}
	// at least one survivor learned of the death from the kernel
	require.GreaterOrEqual(t, seen["robust_futex"]+seen["pidfd"]+seen["eof"], 1.0, "%v", seen)

	ps[2] = toldArgs{Rank: 2, Size: 3, Dir: dir, Rejoin: true}.start(t)
	do(t, "admit", ps[:2]...)
	do(t, "reduce 1", ps...)
	for _, p := range ps[:2] {
		has(t, scraped(t, p), map[string]float64{"epoch ": 3, "active_ranks ": 3, "evictions_total ": 1, "rejoins_total ": 1})
	}
	has(t, scraped(t, ps[2]), map[string]float64{"epoch ": 3, "incarnation ": 2, "operations_total world all_reduce ok": 2})

	es, err := flight.ReadJSON(get(t, must(ps[0].Line("metrics ", time.Second))+"/debug/flight"))
	require.NoError(t, err)
	last := es[len(es)-1]
	require.Equal(t, []any{"all_reduce", "ended", "ok", uint64(3), []int{0, 1, 2}, 8}, []any{last.Op, last.State, last.Outcome, last.Epoch, last.Set, last.BytesIn})
}

func must(s string, err error) string {
	if err != nil {
		panic(err)
	}
	return s
}

// One rank stops taking part, and is evicted at the timeout. All ranks dump their flight recorders, and torch's analyser names the late
// rank.
func TestDumpNamesTheLateRank(t *testing.T) {
	t.Parallel()
	dir, dumps, ps := t.TempDir(), t.TempDir(), make([]*harness.Proc, 3)
	for r := range ps {
		ps[r] = toldArgs{Rank: r, Size: 3, Dir: dir, Dumps: dumps, Timeout: 3 * time.Second}.start(t)
	}
	do(t, "reduce 20", ps...)
	do(t, "reduce 3", ps[0], ps[2])
	has(t, scraped(t, ps[0]), map[string]float64{"epoch ": 2, "detections_total deadline": 1, "evictions_total ": 1})
	// Wait until rank 1 has learned of its eviction. If it began its operation earlier, its dump would show that it took part.
	require.Eventually(t, func() bool {
		res, err := http.Get(must(ps[1].Line("metrics ", time.Minute)) + "/healthz")
		return err == nil && res.Body.Close() == nil && res.StatusCode == http.StatusServiceUnavailable
	}, time.Minute, 5*time.Millisecond, "rank 1 did not hear of its eviction")
	require.NoError(t, ps[1].Tell("reduce 1"))
	said, err := ps[1].Line("error ", time.Minute)
	require.NoError(t, err)
	require.Contains(t, said, "evicted")
	code, _ := ps[1].Wait(time.Minute)
	require.Equal(t, 3, code)

	events, err := os.ReadDir(dumps)
	require.NoError(t, err)
	require.Len(t, events, 1)
	require.Regexp(t, `^world-[0-9a-f]{8}\.epoch-2$`, events[0].Name())
	at := filepath.Join(dumps, events[0].Name())
	require.FileExists(t, filepath.Join(at, "serry_trace_rank_1")) // the dump was complete when the rank exited with the error
	for _, r := range []int{0, 2} {
		require.Eventually(t, func() bool { // survivors write their dumps in the background, and this file last
			_, err := os.Stat(filepath.Join(at, fmt.Sprintf("serry_trace_rank_%d", r)))
			return err == nil
		}, time.Minute, 10*time.Millisecond, "rank %d wrote no dump", r)
		f, err := os.Open(filepath.Join(at, fmt.Sprintf("operations.%d.1.jsonl", r)))
		require.NoError(t, err)
		es, err := flight.ReadJSON(f)
		require.NoError(t, err)
		require.NoError(t, f.Close())
		last := es[len(es)-1]
		require.Equal(t, []any{uint64(21), "started", uint64(1)}, []any{last.Seq, last.State, last.Epoch})
		require.Contains(t, last.WaitedFor, 1) // the list may also have a rank that arrived a moment later
	}

	python := ""
	for _, p := range []string{os.Getenv("SERRY_TEST_PYTHON"), "../build/venv/bin/python", "python3"} {
		if python == "" && p != "" && exec.Command(p, "-c", "import torch.distributed.flight_recorder").Run() == nil {
			python = p
		}
	}
	if python == "" {
		t.Skip("the dumps are there; no python whose torch has a flight recorder reads them: set SERRY_TEST_PYTHON, or make python")
	}
	out, err := exec.Command(python, "-m", "torch.distributed.flight_recorder.fr_trace", at).CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.Contains(t, string(out), "Not all ranks joining collective, sequence number: 21")
	require.Contains(t, string(out), "missing ranks: {1}")
}

// A founder that cannot listen on the metrics address fails with the reason, and the other founders are told. A replacement joins
// anyway, and takes the port once it is free.
func TestMetricsPort(t *testing.T) {
	st, err := rendezvous.Open(t.Context(), "mem://"+t.Name())
	require.NoError(t, err)
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer taken.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	const foreign = "192.0.2.1:0"
	_, err = Join(ctx, Config{Rank: 1, Size: 2, Store: st, MetricsAddr: foreign})
	require.ErrorContains(t, err, "serry: rank 1 cannot join: cannot serve on ")
	require.ErrorContains(t, err, "the address is not one of this host")
	_, err = Join(ctx, Config{Rank: 0, Size: 2, Store: st})
	require.ErrorContains(t, err, "rank 1 does not take part: cannot serve on ")

	w, err := Join(ctx, Config{Size: 1, Capacity: 2, Store: st, Name: "another", MetricsAddr: taken.Addr().String()})
	require.NoError(t, err)
	defer w.Close()
	ws := []*World{w, nil}
	rejoined(t, ctx, ws, 1, Config{Name: "another", MetricsAddr: foreign})
	require.Empty(t, ws[1].MetricsAddr())
	require.Empty(t, w.MetricsAddr())
	require.NoError(t, taken.Close())
	require.Eventually(t, func() bool { return w.MetricsAddr() == taken.Addr().String() }, 20*time.Second, 10*time.Millisecond)
	require.NoError(t, w.Close())
	again, err := net.Listen("tcp", taken.Addr().String())
	require.NoError(t, err)
	require.NoError(t, again.Close())
}

// A program with its own server can gather the metrics. Unless they are enabled, there are none.
func TestGatherer(t *testing.T) {
	ws := worlds(t, 1, Config{Metrics: true, Options: Options{Mode: Raise, Pairs: true}})
	w, ctx := ws[0], t.Context()
	ex := Exchange{Sizes: []int{16}, Fill: func(int, []byte) {}, Take: func([][]byte) error { return nil }}
	p, err := w.StartPair(ctx, &ex)
	require.NoError(t, err)
	require.NoError(t, p.Dispatched(ctx))
	require.NoError(t, p.StartCombine(ctx, &ex))
	_, err = p.Combined(ctx)
	require.NoError(t, err)
	sub, err := w.Sub(ctx, nil, Options{})
	require.NoError(t, err)
	work, err := sub.Start(&collectives.Call{Kind: collectives.Barrier})
	require.NoError(t, err)
	_, err = work.Wait(ctx)
	require.NoError(t, err)
	fs, err := prometheus.Gatherers{prometheus.DefaultGatherer, w.Metrics()}.Gather() // no metric's name collides with one of the default registry
	require.NoError(t, err)
	got := map[string]float64{}
	for _, f := range fs {
		for _, m := range f.Metric {
			if f.GetName() == "serry_operations_total" && m.GetCounter().GetValue() > 0 {
				got[m.Label[0].GetValue()+" "+m.Label[1].GetValue()+" "+m.Label[2].GetValue()] = m.GetCounter().GetValue()
			}
			if f.GetName() == "serry_operation_bytes_total" && m.Label[1].GetValue() == "exchange" {
				require.Equal(t, 32.0, m.GetCounter().GetValue())
			}
		}
	}
	require.Equal(t, map[string]float64{"world exchange ok": 1, "world all_gather ok": 1, "sub barrier ok": 1}, got)
	paths, err := w.Dump(t.TempDir())
	require.NoError(t, err)
	require.Len(t, paths, 2)

	ws = worlds(t, 1, Config{Operations: -1})
	fs, err = ws[0].Metrics().Gather()
	require.NoError(t, err)
	require.Empty(t, fs)
	_, err = ws[0].Dump(t.TempDir())
	require.ErrorContains(t, err, "Config.Operations")
}
