package bench

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os/exec"
	"path/filepath"
	"slices"

	"github.com/serry-project/serry/internal/base/progress"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// ServingConfig describes a benchmark of the model server.
type ServingConfig struct {
	Model        string `json:"model"`
	Server       string `json:"server"` // the binary of examples/moe/cmd/serve
	VLLM         string `json:"vllm"`   // a virtual environment with vLLM; "" skips vLLM
	VLLMArgs     string `json:"vllm_args"`
	Workers      int    `json:"workers"`
	Repeat       int    `json:"repeat"`
	AnswerTokens int    `json:"answer_tokens"`
	PrefillWords int    `json:"prefill_words"`
	Kills        int    `json:"kills"`
	Repair       bool   `json:"repair"`
}

// ServingDefaults returns the default flags.
func ServingDefaults() ServingConfig {
	return ServingConfig{Server: "build/serve", VLLMArgs: "--dtype bfloat16 --enforce-eager", Workers: 2, Repeat: 3, AnswerTokens: 64, PrefillWords: 400, Kills: 8}
}

const servingHelp = `

With --model, benchmark the model server instead (make bench-serving builds it and installs vLLM). The server and then
vLLM's CPU build get the same prompts over HTTP on loopback: one request, 16 concurrent requests, and one long prompt.
Rates are tokens divided by the wall time of the requests, as the median of --repeat runs; no two prompts share a prefix.

Then the server runs on 4 workers with 8 streams, and a worker is killed with SIGKILL --kills times. The pause is the
time between two tokens of a stream that another rank owns. It is compared with a step of equally many rows in a run
without kills. The takeover time runs from the kill until the last stream of the dead rank has its next token. A token
or a logit bit that differs from the run without kills is a violation.

With --repair, one of 4 workers is killed and not replaced, and 8 streams stay open until the others have restored its
replicas. Each step meanwhile is compared with steps of equally many rows on 4 workers before the kill, and on 3 after
the repair. --repeat 0 --kills 0 --repair measures only this.`

// withServing adds --model and its flags to the ep command.
func (c *command) withServing(cmd *cobra.Command) *cobra.Command {
	cfg := ServingDefaults()
	serving := c.sub(cmd.Use, "", "", func(ctx context.Context) ([]*Result, error) { return single(Serving(ctx, c.o, cfg)) })
	f := serving.Flags()
	f.StringVar(&cfg.Model, "model", "", "benchmark the model server on this Hugging Face model or folder")
	f.StringVar(&cfg.Server, "server", cfg.Server, "with --model: the server's binary")
	f.StringVar(&cfg.VLLM, "vllm", "", "with --model: a virtual environment with vLLM to compare with (scripts/vllm.sh makes one)")
	f.StringVar(&cfg.VLLMArgs, "vllm-args", cfg.VLLMArgs, "with --model: arguments for vllm serve, separated by spaces")
	f.IntVar(&cfg.Workers, "workers", cfg.Workers, "with --model: worker processes for the throughput runs")
	f.IntVar(&cfg.Repeat, "repeat", cfg.Repeat, "with --model: runs of each workload; 0 measures kills only")
	f.IntVar(&cfg.AnswerTokens, "answer-tokens", cfg.AnswerTokens, "with --model: tokens that each request generates")
	f.IntVar(&cfg.PrefillWords, "prefill-words", cfg.PrefillWords, "with --model: length of the long prompt")
	f.IntVar(&cfg.Kills, "kills", cfg.Kills, "with --model: workers to kill; 0 measures throughput only")
	f.BoolVar(&cfg.Repair, "repair", false, "with --model: also measure the repair of a dead worker's replicas")

	// foreign returns the name of a flag that was given although it belongs to the other mode, or "".
	foreign := func(forServing bool) (name string) {
		cmd.Flags().Visit(func(given *pflag.Flag) {
			if (f.Lookup(given.Name) != nil) != forServing && cmd.InheritedFlags().Lookup(given.Name) == nil {
				name = given.Name
			}
		})
		return name
	}
	cmd.Flags().AddFlagSet(f)
	cmd.Long += servingHelp
	dataPath := cmd.RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		forServing := f.Changed("model")
		switch name := foreign(forServing); {
		case name != "" && forServing:
			return &UsageError{fmt.Errorf("--%s cannot be used with --model", name)}
		case name != "":
			return &UsageError{fmt.Errorf("--%s needs --model", name)}
		case forServing:
			return serving.RunE(cmd, args)
		}
		return dataPath(cmd, args)
	}
	return cmd
}

func (cfg *ServingConfig) check() error {
	var c checks
	c.that(cfg.Model != "", "model", `""`, "a Hugging Face model name or a folder")
	c.number("workers", cfg.Workers, 1, 16)
	c.number("repeat", cfg.Repeat, 0, 1000)
	c.number("answer-tokens", cfg.AnswerTokens, 1, 1024)
	c.number("prefill-words", cfg.PrefillWords, 1, 2000)
	c.number("kills", cfg.Kills, 0, 10000)
	c.that(cfg.Repeat > 0 || cfg.Kills > 0 || cfg.Repair, "repeat", cfg.Repeat, "at least 1 with --kills 0")
	_, err := exec.LookPath(cfg.Server)
	c.that(err == nil, "server", cfg.Server, "the server's binary: go build -o build/serve ./examples/moe/cmd/serve")
	if cfg.VLLM != "" {
		_, err := exec.LookPath(cfg.vllmBinary())
		c.that(err == nil, "vllm", cfg.VLLM, "a virtual environment with bin/vllm: scripts/vllm.sh %s", cfg.VLLM)
	}
	return c.err()
}

func (cfg *ServingConfig) vllmBinary() string { return filepath.Join(cfg.VLLM, "bin", "vllm") }

// Serving measures the throughput of the model server beside vLLM, and its pauses when workers are killed.
func Serving(ctx context.Context, o Options, cfg ServingConfig) (*Result, error) {
	if err := cfg.check(); err != nil {
		return nil, err
	}
	res := newResult("ep", cfg, "serving %s", cfg.Model)
	report := new(servingReport)
	res.rows = report
	line := progress.On(o.Progress)
	defer line.Clear()
	if cfg.Repeat > 0 {
		var err error
		if report.Throughput, err = compareThroughput(ctx, o, cfg, line); err != nil {
			return nil, err
		}
		if cfg.VLLM == "" {
			res.note("vLLM was skipped: pass its virtual environment to --vllm")
		}
	}
	if cfg.Kills > 0 {
		var err error
		if report.Failover, err = measureKills(ctx, o, cfg, line); err != nil {
			return nil, err
		}
		report.Failover.judge(res)
	}
	if cfg.Repair {
		var err error
		if report.Repair, err = measureRepair(ctx, o, cfg, line); err != nil {
			return nil, err
		}
		report.Repair.judge(res)
	}
	res.noteThrottling()
	return res, nil
}

// servingReport is the table of a Result of Serving.
type servingReport struct {
	Throughput []throughputRow `json:"throughput,omitempty"`
	Failover   *killReport     `json:"failover,omitempty"`
	Repair     *repairReport   `json:"repair,omitempty"`
}

func (r *servingReport) print(w io.Writer) {
	t := newSheet("tokens/s, median (range)", "serry", "vLLM", "ratio")
	for _, row := range r.Throughput {
		t.add("%s\t%v\t%s", row.Workload, row.Serry, cmp.Or(optional(row.VLLM != nil, "%v\t%.2fx", row.VLLM, row.Ratio), "\t"))
	}
	t.print(w)
	if r.Failover != nil {
		r.Failover.print(w)
	}
	if r.Repair != nil {
		r.Repair.print(w)
	}
}

// middle returns the median of a list, which must not be empty. For an even number of values it returns the lower of the middle two.
func middle[T ~int64 | ~float64](values []T) T {
	return slices.Sorted(slices.Values(values))[(len(values)-1)/2]
}
