package bench

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/ep"
	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/progress"
)

// epMPIConfig holds the flags of `serry bench ep --mpi`.
type epMPIConfig struct {
	Program string `json:"program"`
	Links   string `json:"links"`
	Ranks   []int  `json:"ranks"`
	Tokens  []int  `json:"tokens"`
	Shape   shape  `json:"shape"`
	Rounds  int    `json:"rounds"`
}

// epCase is one row of the comparison. Times are medians over the rounds, and ratios are medians of each round's ratio.
type epCase struct {
	Ranks     int           `json:"ranks"`
	Tokens    int           `json:"tokens"`
	MPI       time.Duration `json:"mpi_ns"`
	F32       time.Duration `json:"f32_ns"`
	OverMPI   float64       `json:"f32_over_mpi"`
	Bare      time.Duration `json:"bare_copies_ns"`
	BF16      float64       `json:"bf16_over_f32"`
	Step      float64       `json:"open_and_step_over_mpi"`
	PSS       int64         `json:"pss_bytes"`  // the proportional set size of all ranks, with ep.Step
	RowsBytes int64         `json:"rows_bytes"` // the size of their inputs, received rows, expert outputs and results
}

// epComparison is both the table and the Args of the result of --mpi.
type epComparison struct {
	epMPIConfig
	Cases []epCase           `json:"cases"`
	Cast  map[string]float64 `json:"fp8_cast_gb_per_s"` // the speed of casting bf16 to FP8 on one core, by number of tokens
}

func (x *epComparison) print(w io.Writer) {
	t := newSheet("ranks", "tokens", "Open MPI", "serry", "bare copies", "serry/MPI", "bf16/f32", "Step/MPI", "PSS", "PSS/rows")
	for _, c := range x.Cases {
		t.add("%d\t%d\t%s\t%s\t%s\t%.2f\t%.2f\t%.2f\t%d MiB\t%.2f", c.Ranks, c.Tokens, short(c.MPI), short(c.F32), short(c.Bare),
			c.OverMPI, c.BF16, c.Step, c.PSS>>20, float64(c.PSS)/float64(c.RowsBytes))
	}
	t.print(w)
	for _, tokens := range x.Tokens {
		if speed, ok := x.Cast[strconv.Itoa(tokens)]; ok {
			fmt.Fprintf(w, "  FP8 cast of %d tokens: %.1f GB/s of bf16 on one core\n", tokens, speed)
		}
	}
}

// withMPI adds --mpi to `serry bench ep`.
func (c *command) withMPI(cmd *cobra.Command) *cobra.Command {
	cfg := epMPIConfig{Ranks: []int{2, 3, 4}, Tokens: []int{1, 16, 128, 1024, 4096}, Shape: shape{Tokens: 1, Hidden: 7168, TopK: 8, Experts: 256, Replicas: 1}}
	f := cmd.Flags()
	f.StringVar(&cfg.Program, "mpi", "", "compare with this build of peers/mpi_ep.c on Open MPI (make bench-ep builds it)")
	f.IntVar(&cfg.Rounds, "mpi-rounds", 3, "with --mpi: number of times to run each case")
	cmd.Long += `

With --mpi, serry takes turns with the same exchange over MPI_Alltoallv. The defaults are then H=7168, E=256, K=8, one
replica, uniformly random routing, 2 to 4 ranks and 1 to 4,096 tokens, which needs 10 GiB of memory. This mode also
measures bf16 rows, ep.Step, the memory of all ranks, the FP8 cast, and the step's bare copies and sums within each process.
With --links tcp, both libraries use TCP on loopback.`
	plain := cmd.RunE
	compare := c.sub("ep", "", "", func(ctx context.Context) ([]*Result, error) { return single(epBesideMPI(ctx, c.o, cfg)) }).RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if cfg.Program == "" {
			return plain(cmd, args)
		}
		for _, name := range []string{"model", "replicas", "n"} {
			if f.Changed(name) {
				return &UsageError{fmt.Errorf("--%s cannot be used with --mpi", name)}
			}
		}
		cfg.Links, _ = f.GetString("links")
		for name, list := range map[string]*[]int{"ranks": &cfg.Ranks, "tokens": &cfg.Tokens} {
			if n, _ := f.GetInt(name); f.Changed(name) {
				*list = []int{n}
			}
		}
		for name, value := range map[string]*int{"hidden": &cfg.Shape.Hidden, "topk": &cfg.Shape.TopK, "experts": &cfg.Shape.Experts} {
			if f.Changed(name) {
				*value, _ = f.GetInt(name)
			}
		}
		return compare(cmd, args)
	}
	return cmd
}

func epBesideMPI(ctx context.Context, o Options, cfg epMPIConfig) (*Result, error) {
	var c checks
	s := cfg.Shape
	c.ranks(cfg.Ranks[0], 1)
	c.number("tokens", cfg.Tokens[0], 1, 1<<20)
	c.number("mpi-rounds", cfg.Rounds, 1, 1000)
	c.that(cfg.Links == "auto" || cfg.Links == "tcp", "links", cfg.Links, "auto or tcp with --mpi")
	c.shape(s, cfg.Ranks[0], 1)
	c.that(s.TopK&(s.TopK-1) == 0, "topk", s.TopK, "a power of two with --mpi")
	if err := c.err(); err != nil {
		return nil, err
	}
	for _, program := range []string{"mpirun.openmpi", cfg.Program} {
		if _, err := exec.LookPath(program); err != nil {
			return nil, fmt.Errorf("--mpi: %w: make bench-ep installs Open MPI and builds the program", err)
		}
	}
	x := &epComparison{epMPIConfig: cfg, Cast: map[string]float64{}}
	res := newResult("ep", x, "dispatch + combine compared with Open MPI, %d f32 per token, top %d of %d experts, links %s",
		s.Hidden, s.TopK, s.Experts, cfg.Links)
	res.rows = x
	defer o.useReno(ctx, res)()
	p := progress.On(o.Progress)
	defer p.Clear()
	terminal := o.Progress
	o.Progress = nil
	for _, ranks := range cfg.Ranks {
		for _, s.Tokens = range cfg.Tokens {
			p.Say("ep: %d ranks, %d tokens (case %d of %d)", ranks, s.Tokens, len(x.Cases)+1, len(cfg.Ranks)*len(cfg.Tokens))
			one, err := compareCase(ctx, o, res, &cfg, ranks, s)
			if err != nil {
				p.Clear()
				if terminal != nil && len(x.Cases) > 0 { // print the cases that are already measured
					x.print(terminal)
				}
				return nil, fmt.Errorf("%d ranks, %d tokens: %w", ranks, s.Tokens, err)
			}
			x.Cases = append(x.Cases, one)
		}
	}
	for _, tokens := range cfg.Tokens {
		x.Cast[strconv.Itoa(tokens)] = castSpeed(tokens, s.Hidden)
	}
	return res, nil
}

func compareCase(ctx context.Context, o Options, res *Result, cfg *epMPIConfig, ranks int, s shape) (epCase, error) {
	c := epCase{Ranks: ranks, Tokens: s.Tokens, RowsBytes: int64(ranks) * int64(s.Tokens) * int64(2+2*s.TopK) * int64(4*s.Hidden)}
	steps := min(max(int(4e9/c.RowsBytes), 3), 2000)
	var mpi, f32, bare, overMPI, bf16, step []float64
	for range cfg.Rounds {
		theirs, err := runMPI(ctx, o, cfg, ranks, s, steps)
		if err != nil {
			return c, err
		}
		ours := map[string]float64{}
		for _, variant := range []string{rowsF32, rowsBare, rowsBF16, rowsStep} {
			part := &Result{Name: "ep"}
			worst, err := timed(ctx, o, part, ranks, rankArgs{Program: "rows", Links: cfg.Links, N: steps, Shape: s, Variant: variant})
			if err != nil {
				return c, err
			}
			res.Violations, ours[variant] = append(res.Violations, part.Violations...), float64(worst[rowStep])
			if variant == rowsStep && len(part.Notes) > 0 {
				if err := json.Unmarshal([]byte(part.Notes[0]), &c.PSS); err != nil {
					return c, fmt.Errorf("reading the ranks' memory use: %w", err)
				}
			}
		}
		mpi, f32, bare = append(mpi, theirs), append(f32, ours[rowsF32]), append(bare, ours[rowsBare])
		overMPI, bf16, step = append(overMPI, ours[rowsF32]/theirs), append(bf16, ours[rowsBF16]/ours[rowsF32]), append(step, ours[rowsStep]/theirs)
	}
	c.Bare = time.Duration(middle(bare))
	c.MPI, c.F32, c.OverMPI, c.BF16, c.Step = time.Duration(middle(mpi)), time.Duration(middle(f32)), middle(overMPI), middle(bf16), middle(step)
	return c, nil
}

// runMPI returns the median step of the MPI program in nanoseconds.
func runMPI(ctx context.Context, o Options, cfg *epMPIConfig, ranks int, s shape, steps int) (float64, error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Minute)
	defer cancel()
	program, transport := cfg.Program, []string{"--mca", "btl", "^tcp"}
	if cfg.Links == "tcp" {
		transport = []string{"--mca", "btl", "self,tcp", "--mca", "btl_tcp_if_include", "lo"}
	}
	args := append(transport, "--allow-run-as-root", "--oversubscribe", "--mca", "pml", "ob1", "-n", strconv.Itoa(ranks), program)
	for _, n := range []int{s.Tokens, s.Hidden, s.Experts, s.TopK, steps} {
		args = append(args, strconv.Itoa(n))
	}
	var stderr strings.Builder
	cmd := exec.CommandContext(ctx, "mpirun.openmpi", args...)
	cmd.Env, cmd.Stderr, cmd.WaitDelay = o.environ(), &stderr, 5*time.Second
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) } // SIGTERM lets mpirun stop its ranks
	out, err := cmd.Output()
	if err != nil {
		return 0, fmt.Errorf("%s: %w: %s", program, err, lastLines(stderr.String()))
	}
	us, err := strconv.ParseFloat(strings.TrimSpace(string(out)), 64)
	if err != nil {
		return 0, fmt.Errorf("%s printed %q, want a time in microseconds", program, lastLines(string(out)))
	}
	return us * 1000, nil
}

// castSpeed returns the median speed of ep.CastFP8, in GB/s of bf16 input.
func castSpeed(tokens, hidden int) float64 {
	x := testRows(tokens*hidden, dtype.BF16)
	dst, scales := make([]byte, tokens*hidden), make([]float32, tokens*((hidden+127)/128))
	var speeds []float64
	for begin := time.Now(); len(speeds) < 5 || time.Since(begin) < 200*time.Millisecond; {
		at := time.Now()
		if err := ep.CastFP8(dst, scales, x, hidden, false); err != nil {
			panic(err) // unreachable: the buffers were sized above
		}
		speeds = append(speeds, float64(len(x.Data))/float64(time.Since(at)))
	}
	return middle(speeds)
}
