package bench

import (
	"context"
	_ "embed"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/internal/base/progress"
)

//go:embed peers/ep.py
var epPythonProgram string

// epPythonConfig holds the flags of `serry bench ep --python`.
type epPythonConfig struct {
	Python string `json:"python"`
	Links  string `json:"links"`
	Ranks  []int  `json:"ranks"`
	Shape  shape  `json:"shape"`
	Rounds int    `json:"rounds"`
}

// epPythonCase is one row of the comparison with Python. Times are medians over the rounds, and ratios are medians of each round's ratio.
type epPythonCase struct {
	Ranks      int           `json:"ranks"`
	Go         time.Duration `json:"go_ns"`
	LowLatency time.Duration `json:"low_latency_ns"`
	Gloo       time.Duration `json:"gloo_ns"`
	OverGo     float64       `json:"low_latency_over_go"`
	RunOverGo  float64       `json:"run_over_go"`
	Speedup    float64       `json:"gloo_over_low_latency"`
}

// epPythonComparison is both the table and the Args of the result of --python.
type epPythonComparison struct {
	epPythonConfig
	Cases []epPythonCase `json:"cases"`
}

func (x *epPythonComparison) print(w io.Writer) {
	t := newSheet("ranks", "Go", "Python", "gloo", "Python/Go", "with Buffer.run", "gloo/Python")
	for _, c := range x.Cases {
		t.add("%d\t%s\t%s\t%s\t%.2f\t%.2f\t%.1f", c.Ranks, short(c.Go), short(c.LowLatency), short(c.Gloo), c.OverGo, c.RunOverGo, c.Speedup)
	}
	t.print(w)
}

// withPython adds --python to `serry bench ep`.
func (c *command) withPython(cmd *cobra.Command) *cobra.Command {
	cfg := epPythonConfig{Ranks: []int{2, 4}, Shape: shape{Tokens: 128, Hidden: 7168, TopK: 8, Experts: 256, Replicas: 1}}
	f := cmd.Flags()
	f.StringVar(&cfg.Python, "python", "", "compare Go with serry.ep and gloo in this Python, which has torch and serry")
	f.IntVar(&cfg.Rounds, "python-rounds", 3, "with --python: number of times to run each case")
	cmd.Long += `

With --python, Go takes turns with serry.ep's low_latency_dispatch and low_latency_combine, its Buffer.run, and the same
exchange over all_to_all_single on gloo. The defaults are then bf16, H=7168, E=256, K=8, 128 tokens, and 2 and 4 ranks.`
	other := cmd.RunE
	compare := c.sub("ep", "", "", func(ctx context.Context) ([]*Result, error) { return single(epBesidePython(ctx, c.o, cfg)) }).RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if cfg.Python == "" {
			return other(cmd, args)
		}
		for _, name := range []string{"model", "mpi", "replicas", "n"} {
			if f.Changed(name) {
				return &UsageError{fmt.Errorf("--%s cannot be used with --python", name)}
			}
		}
		cfg.Links, _ = f.GetString("links")
		if n, _ := f.GetInt("ranks"); f.Changed("ranks") {
			cfg.Ranks = []int{n}
		}
		s := &cfg.Shape
		for name, value := range map[string]*int{"tokens": &s.Tokens, "hidden": &s.Hidden, "topk": &s.TopK, "experts": &s.Experts} {
			if f.Changed(name) {
				*value, _ = f.GetInt(name)
			}
		}
		return compare(cmd, args)
	}
	return cmd
}

func epBesidePython(ctx context.Context, o Options, cfg epPythonConfig) (*Result, error) {
	var c checks
	s := cfg.Shape
	c.ranks(cfg.Ranks[0], 1)
	c.number("tokens", s.Tokens, 1, 1<<20)
	c.number("python-rounds", cfg.Rounds, 1, 1000)
	c.links(cfg.Links)
	c.shape(s, cfg.Ranks[0], 1)
	c.that(s.TopK&(s.TopK-1) == 0 && s.TopK <= s.Experts, "topk", s.TopK, "a power of two up to --experts with --python")
	for _, ranks := range cfg.Ranks {
		c.that(ranks < 1 || s.Experts%ranks == 0, "experts", s.Experts, "a multiple of the %d ranks with --python", ranks)
	}
	_, err := exec.LookPath(cfg.Python)
	c.that(err == nil, "python", cfg.Python, "a Python with torch and serry: make python creates build/venv/bin/python")
	if err := c.err(); err != nil {
		return nil, err
	}
	x := &epPythonComparison{epPythonConfig: cfg}
	res := newResult("ep", x, "dispatch + combine from Go and Python, %d tokens of %d bf16, top %d of %d experts, links %s",
		s.Tokens, s.Hidden, s.TopK, s.Experts, cfg.Links)
	res.rows = x
	defer o.useReno(ctx, res)()
	p := progress.On(o.Progress)
	defer p.Clear()
	o.Progress = nil
	for _, ranks := range cfg.Ranks {
		steps := min(max(int(4e9/(int64(ranks)*int64(s.Tokens*s.TopK)*int64(2*s.Hidden))), 3), 300)
		var inGo, python, gloo, overGo, run, speedup []float64
		for round := range cfg.Rounds {
			p.Say("ep: %d ranks, round %d of %d", ranks, round+1, cfg.Rounds)
			t, err := runEPPython(ctx, o, &cfg, ranks, steps)
			if err != nil {
				return nil, err
			}
			part := &Result{Name: "ep"}
			worst, err := timed(ctx, o, part, ranks, rankArgs{Program: "rows", Links: cfg.Links, N: steps, Shape: s, Variant: rowsBF16})
			if err != nil {
				return nil, err
			}
			res.Violations = append(res.Violations, part.Violations...)
			g := float64(worst[rowStep])
			inGo, python, gloo = append(inGo, g), append(python, t.LowLatency), append(gloo, t.Gloo)
			overGo, run, speedup = append(overGo, t.LowLatency/g), append(run, t.Run/g), append(speedup, t.Gloo/t.LowLatency)
		}
		x.Cases = append(x.Cases, epPythonCase{Ranks: ranks, Go: time.Duration(middle(inGo)), LowLatency: time.Duration(middle(python)),
			Gloo: time.Duration(middle(gloo)), OverGo: middle(overGo), RunOverGo: middle(run), Speedup: middle(speedup)})
	}
	return res, nil
}

// epPythonTimes is what peers/ep.py prints, in nanoseconds.
type epPythonTimes struct {
	LowLatency float64 `json:"low_latency"`
	Run, Gloo  float64
}

func runEPPython(ctx context.Context, o Options, cfg *epPythonConfig, ranks, steps int) (t epPythonTimes, err error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Minute)
	defer cancel()
	args := []string{"-c", epPythonProgram}
	for _, n := range []int{ranks, cfg.Shape.Tokens, cfg.Shape.Hidden, cfg.Shape.Experts, cfg.Shape.TopK, steps} {
		args = append(args, strconv.Itoa(n))
	}
	var stderr strings.Builder
	cmd := exec.CommandContext(ctx, cfg.Python, args...)
	cmd.Env = o.environ("SERRY_LINKS="+cfg.Links, "GLOO_SOCKET_IFNAME=lo")
	cmd.Stderr, cmd.WaitDelay = &stderr, 5*time.Second
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) } // an interrupt lets the script stop its ranks
	out, err := cmd.Output()
	if err != nil {
		return t, fmt.Errorf("%s with %d ranks: %w: %s", cfg.Python, ranks, err, lastLines(stderr.String()))
	}
	if err := json.Unmarshal(out, &t); err != nil {
		return t, fmt.Errorf("%s printed %q, want times as JSON", cfg.Python, lastLines(string(out)))
	}
	return t, nil
}
