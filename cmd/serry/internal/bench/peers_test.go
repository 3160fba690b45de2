package bench

import (
	"bytes"
	"encoding/json"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/testing/long"
)

// invented is a comparison in which each library has its own latency and bandwidth.
func invented(ranks ...int) *comparison {
	x := &comparison{who: peerNames()}
	speeds := map[string]struct{ us, gb float64 }{ // per call, per second
		teamGo: {0.5, 9}, peerC: {0.6, 9}, peerAlloc: {0.5, 12}, peerPython: {8, 9}, peerGloo: {188, 1.3},
		peerOpenMPI: {0.2, 8}, peerOpenMPICopy: {0.2, 6}, peerMPICH: {0.4, 5}, opMemcpy: {0.03, 14},
	}
	for _, link := range both {
		for _, n := range ranks {
			cfg := CollectivesDefaults()
			cfg.Ranks, cfg.Link = n, link
			cs := cfg.cases()
			for _, b := range cfg.Bytes {
				cs = append(cs, Case{Op: opMemcpy, Bytes: b, DType: "f32", Ranks: n, Link: link})
			}
			for _, c := range cs {
				for who, s := range speeds {
					if (who == opMemcpy) != (c.Op == opMemcpy) {
						continue
					}
					us := s.us*float64(n) + float64(c.Bytes)/s.gb/1e3*math.Sqrt(float64(n))
					var rounds []round
					for i := range 5 {
						d := time.Duration(us * 1e3 * (1 + 0.05*float64(i)))
						rounds = append(rounds, round{apart: []time.Duration{d, d, d}, inARow: d})
					}
					x.add(who, c, rounds)
				}
			}
		}
	}
	return x
}

func TestRatios(t *testing.T) {
	x := invented(2)
	c := Case{Op: opAllGather, Bytes: 8, DType: "f32", Ranks: 2, Link: "shm"}
	var of []Ratio
	for _, r := range x.ratios() {
		if r.Case == c {
			of = append(of, r)
		}
	}
	require.Len(t, of, 3, "from Go and from C")
	for _, r := range of {
		require.Contains(t, []string{peerOpenMPI, peerOpenMPICopy}, r.Of, "the fastest one")
		require.InDelta(t, map[string]float64{teamGo: 2.5, peerC: 3, peerAlloc: 2.5}[r.Who], r.P50, 0.01)
	}

	ms := func(ds ...time.Duration) []round {
		var rs []round
		for _, d := range ds {
			rs = append(rs, round{apart: []time.Duration{d, d, 4 * d}})
		}
		return rs
	}
	r := ratio(ms(10, 20, 90), ms(10, 10, 10))
	require.Equal(t, []float64{2, 1, 9}, []float64{r.P50, r.Low, r.High}, "the median of the rounds")
}

func TestMeansCount(t *testing.T) {
	c := Case{Op: opAllGather, Bytes: 1 << 20, DType: "f32", Ranks: 2, Link: "shm"}
	x := &comparison{}
	x.add(teamGo, c, []round{{apart: []time.Duration{9, 9, 90}}})
	x.add(peerMPICH, c, []round{{apart: []time.Duration{10, 10, 10}}})
	rs := x.ratios()
	require.Len(t, rs, 1)
	require.InDelta(t, 0.9, rs[0].P50, 1e-9)
	require.Contains(t, rs[0].text(), "mean 3.60")

	x.add(peerOpenMPI, c, []round{{apart: []time.Duration{9, 9, 900}}})
	r := x.ratios()[0]
	require.Equal(t, peerOpenMPI, r.Of)
	require.InDelta(t, 3.6, r.Mean, 1e-9, "the best mean is another peer's than the best median")
}

func TestRatiosAreOfRawTimes(t *testing.T) {
	x := &comparison{}
	c := Case{Op: opMemcpy, Bytes: 1 << 20, DType: "f32", Ranks: 2, Link: "shm"}
	x.add(teamGo, c, []round{{apart: []time.Duration{900}, inARow: 900}, {apart: []time.Duration{20}, inARow: 900}})
	for _, c.Op = range []string{opAllReduce, opReduceScatter, opAllGather} {
		for _, c.InPlace = range []bool{false, true} {
			x.add(teamGo, c, []round{{apart: []time.Duration{100}, inARow: 100}})
			x.add(peerMPICH, c, []round{{apart: []time.Duration{100}, inARow: 200}})
		}
	}
	var got []float64
	for _, r := range x.ratios() {
		got = append(got, r.P50)
		require.Equal(t, 0.5, r.InARow)
	}
	require.Equal(t, []float64{1, 1, 1, 1, 1, 1}, got)
}

func TestGlooReducesInPlaceOnly(t *testing.T) {
	c := Case{Op: opAllReduce, Bytes: 16 << 20, DType: "f32", Ranks: 2, Link: "tcp"}
	x := &comparison{}
	x.add(teamGo, c, []round{{apart: []time.Duration{7}}})
	c.InPlace = true
	x.add(peerGloo, c, []round{{apart: []time.Duration{10}}})
	require.Len(t, x.ratios(), 1)
	require.InDelta(t, 0.7, x.ratios()[0].P50, 1e-9)
}

func TestPeersGetReno(t *testing.T) {
	for _, tool := range []string{"cc", "python3"} {
		if _, err := exec.LookPath(tool); err != nil || runtime.GOOS != "linux" {
			t.Skip("it needs Linux, a C compiler and Python")
		}
	}
	o, r := &Options{}, &Result{}
	defer o.useReno(t.Context(), r)()
	cmd := exec.Command("python3", "-c", `import socket
listener = socket.create_server(("127.0.0.1", 0))
for s in socket.create_connection(listener.getsockname()), listener.accept()[0]:
    print(s.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 4).decode())`)
	cmd.Env = o.environ()
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.Equal(t, "reno\nreno\n", string(out))
	require.Equal(t, &Result{Congestion: "reno"}, r)

	t.Setenv("CC", "/nowhere/cc")
	r = &Result{}
	o.useReno(t.Context(), r)()
	require.Empty(t, r.Congestion)
	require.Contains(t, r.Notes[0], "needs a C compiler")
}

func TestReport(t *testing.T) {
	x := invented(2, 4, 8)
	r := newResult("peers", PeersDefaults(), "5 rounds")
	r.rows, r.Ratios = x, x.ratios()
	r.Costs.Hop, r.Costs.Message, r.Costs.Byte = 50, 6000, 0.2
	file := filepath.Join(t.ArtifactDir(), "page.md")
	require.NoError(t, os.WriteFile(file, []byte("# Speed\n\n"+beginRun+"\nold\n"+endRun+"\nmore\n"), 0o644))
	require.NoError(t, r.report(file))
	text, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Contains(t, string(text), "# Speed\n\n"+beginRun)
	require.Contains(t, string(text), endRun+"\nmore\n")
	require.NotContains(t, string(text), "\nold\n")
	require.Contains(t, string(text), "![all_reduce: time by size](page-all_reduce.svg)")
	require.NotContains(t, string(text), "page-barrier.svg", "it has one size")
	info, err := os.Stat(filepath.Join(filepath.Dir(file), "page-all_reduce.svg"))
	require.NoError(t, err)
	require.Less(t, info.Size(), int64(64<<10))
	require.Equal(t, 1, strings.Count(string(text), "### all_reduce"))
	require.Contains(t, string(text), "| all_reduce | 8 B | **2.50** / **3.00** |")
	require.Contains(t, string(text), "| all_gather | 8 B | 0.043 | 0.043 |", "Python against gloo")
	require.Contains(t, string(text), "| all_reduce | 16 MiB | 0.89 / 0.89 |", "only losses are bold")
	times, err := os.ReadFile(filepath.Join(filepath.Dir(file), "page-all_reduce.md"))
	require.NoError(t, err)
	require.Contains(t, string(times), "2.50 (2.50 to 2.50) of Open MPI")
	require.NotRegexp(t, `\b(asked|bars?|met|missed|targets?)\b`, string(text)+string(times))
	require.Less(t, len(text), 32<<10, "half is left for prose")
	var b bytes.Buffer
	r.print(&b)
	require.Contains(t, b.String(), "of Open MPI")

	js, err := json.Marshal(r)
	require.NoError(t, err)
	var doc struct {
		Rows   []Speed
		Ratios []Ratio
	}
	require.NoError(t, json.Unmarshal(js, &doc))
	require.Equal(t, len(x.all), len(doc.Rows))
	require.Equal(t, r.Ratios, doc.Ratios)

	saved, err := readRecord(js)
	require.NoError(t, err)
	_, err = saved.plot(opAllReduce, filepath.Join(filepath.Dir(file), "look.png"))
	require.NoError(t, err)
	require.NoError(t, saved.report(file, false))
	again, _ := os.ReadFile(file)
	require.Equal(t, string(text), string(again))
	_, err = readRecord([]byte(`{"name": "ep"}`))
	require.ErrorContains(t, err, "want the JSON of serry bench peers")
}

func TestSummaryIsOnePage(t *testing.T) {
	x := &record{Args: PeersDefaults(), Rows: invented(2).speeds()}
	dir := t.TempDir()
	require.NoError(t, x.report(filepath.Join(dir, "page.md"), true))
	require.Equal(t, []string{"page-ratios.svg", "page.md"}, ls(t, dir))
}

func TestProseStays(t *testing.T) {
	file := filepath.Join(t.TempDir(), "page.md")
	require.NoError(t, os.WriteFile(file, []byte("prose\n"), 0o644))
	require.NoError(t, replaceRun(file, "first"))
	require.NoError(t, replaceRun(file, "second"))
	text, _ := os.ReadFile(file)
	require.Equal(t, "prose\n"+beginRun+"\nsecond\n"+endRun+"\n", string(text))
	require.NoError(t, os.WriteFile(file, []byte(beginRun+"prose"), 0o644))
	require.ErrorContains(t, replaceRun(file, ""), "without "+endRun)
}

func TestWhoDecidesHasLongTurns(t *testing.T) {
	for link, want := range map[string][]int{"shm": {5, 5, 5, 1, 1}, "tcp": {5, 5, 5, 1, 5}} {
		var players []*player
		for i, who := range []string{teamGo, peerOpenMPI, peerOpenMPICopy, peerMPICH, peerGloo} {
			d := []time.Duration{1, 4, 6, 9, 9}[i] * time.Second
			c := Case{Op: opAllGather, Bytes: 16 << 20, Ranks: 4, Link: link}
			players = append(players, &player{measured: measured{who: who, c: c}, t: &team{}, each: d, p50: d})
		}
		for i, p := range players {
			require.Equal(t, want[i], p.loop(time.Millisecond, players).calls, "%s, %s", p.who, link)
		}
	}
}

// Every library that this machine has gives right results in every operation.
func TestPeers(t *testing.T) {
	long.Only(t)
	if testing.Short() {
		t.Skip("it compiles libserry.so.0")
	}
	if _, err := exec.LookPath("cc"); err != nil {
		t.Skip("there is no C compiler")
	}
	cfg := PeersDefaults()
	cfg.Dir = t.TempDir()
	out, err := exec.Command("peers/build.sh", cfg.Dir).CombinedOutput()
	require.NoError(t, err, "%s", out)
	have := []string{teamGo, peerC}
	for _, name := range mpis {
		if _, err := os.Stat(filepath.Join(cfg.Dir, strings.TrimSuffix(name, "-copy"))); err == nil {
			have = append(have, name)
		}
	}
	for _, p := range []string{os.Getenv("SERRY_TEST_PYTHON"), "../../../../build/venv/bin/python", "python3"} {
		if p != "" && exec.Command(p, "-c", "import importlib.util as u, sys; sys.exit(not (u.find_spec('torch') and u.find_spec('serry')))").Run() == nil {
			cfg.Python, have = p, append(have, peerPython, peerGloo)
			break
		}
	}
	cfg.Who, cfg.Ranks, cfg.Links, cfg.Bytes, cfg.Turns = have, []int{3}, []string{"shm"}, []int64{5000}, Turns{Rounds: 1, For: time.Millisecond}
	r, err := Peers(t.Context(), options(t), cfg)
	clean(t, r, err)
	require.Empty(t, r.Notes, "nobody is out")
	for _, who := range have {
		n := 0
		for _, m := range r.rows.(*comparison).all {
			if m.who == who {
				n++
			}
		}
		want := 10 // two forms of three operations, three others, and memcpy
		if who == peerPython || who == peerGloo {
			want -= 2 // torch reduces in place only, and copies nothing for us
		} else if slices.Contains(mpis, who) {
			want-- // its memcpy is that of serry (C)
		}
		require.Equal(t, want, n, who)
	}
}

// What is missing is said, and the others are measured.
func TestPeersWithout(t *testing.T) {
	cfg := PeersDefaults()
	cfg.Ranks, cfg.Links, cfg.Ops, cfg.Bytes = []int{2}, []string{"shm"}, []string{opAllReduce}, []int64{8}
	cfg.Turns, cfg.Dir, cfg.Python = Turns{Rounds: 1, For: time.Millisecond}, t.TempDir(), "/nowhere/python"
	r, err := Peers(t.Context(), options(t), cfg)
	clean(t, r, err)
	r.Notes = slices.DeleteFunc(r.Notes, func(note string) bool { return strings.Contains(note, "needs a C compiler: ") })
	require.Len(t, r.Notes, 6, "%v", r.Notes)
	require.Contains(t, r.Notes[0], "2 ranks, shm: skipped serry (C): not installed")
	require.Len(t, r.rows.(*comparison).all, 3, "two forms of all_reduce, and memcpy")

	cfg.Who = []string{"nccl"}
	_, err = Peers(t.Context(), options(t), cfg)
	require.ErrorContains(t, err, "--who nccl: want some of serry-go, ")
}
