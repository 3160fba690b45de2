package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"strings"
	"syscall"

	"github.com/serry-project/serry/cmd/serry/internal/outfile"
	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/base/faultpoint"

	"github.com/spf13/cobra"
)

// Command returns the command `serry bench`.
func Command() *cobra.Command {
	c := &command{}
	root := &cobra.Command{
		Use:   "bench",
		Short: "Measure serry on this machine",
		Long: `Measure serry on this machine. Each rank is a child process that ends with the benchmark.

Times are reported as median, 99th percentile, mean and maximum. A wrong result, a hang or the eviction of a healthy rank
is reported as a violation.

Exit status: 1 for a violation or a failed measurement, 2 for a usage error, and 129, 130 or 143 after SIGHUP, Ctrl-C or
SIGTERM.`,
	}
	f := root.PersistentFlags()
	f.StringVar(&c.json, "json", "", "write the result as JSON to this file (- for stdout, replacing the table)")
	f.BoolVarP(&c.quiet, "quiet", "q", false, "do not print progress on stderr")
	f.StringVar(&c.o.Profile, "profile", "", "write a CPU profile of each rank to this directory (allreduce, ep)")
	f.StringVar(&c.o.Keep, "keep", "", "on failure, save the ranks' output and goroutine stacks in this directory")
	f.StringVar(&c.killable, "faultpoint", "", "a serry binary built with -tags faultpoint; used only for failover, because fault points add overhead")
	root.AddCommand(c.allreduce(), c.collectives(), c.peers(), c.sharing(), c.withPython(c.withMPI(c.withServing(c.ep()))), c.failover(), c.join(), c.idle(), c.transfer(), c.weights(), c.store(), c.proxy(), c.all(), reportCommand(), rankCommand())
	return root
}

// rankCommand returns the hidden subcommand that the child processes of a benchmark run.
func rankCommand() *cobra.Command {
	return &cobra.Command{
		Use: "rank JSON", Hidden: true, Args: cobra.ExactArgs(1), SilenceUsage: true,
		RunE: func(cmd *cobra.Command, args []string) error {
			return Rank(context.Background(), args[0], os.Stdin, os.Stdout)
		},
	}
}

func reportCommand() *cobra.Command {
	var summary bool
	cmd := &cobra.Command{
		Use: "report JSON PAGE", Short: "Turn the JSON of serry bench peers into tables and plots", Args: cobra.ExactArgs(2),
		Long: `Write the results of "serry bench peers --json JSON" into the Markdown file PAGE, between the markers <!-- run --> and
<!-- end -->. The rest of the file is kept. PAGE gets tables and a plot of the ratios to the other libraries. A page with
all times and a plot for each operation are written next to it.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			cmd.SilenceUsage = true
			text, err := os.ReadFile(args[0])
			if err != nil {
				return err
			}
			x, err := readRecord(text)
			if err != nil {
				return fmt.Errorf("%s: %w", args[0], err)
			}
			return x.report(args[1], summary)
		},
	}
	cmd.Flags().BoolVar(&summary, "summary", false, "write only the ratios, without the pages and plots of each operation")
	return cmd
}

// command holds the flags that all subcommands of serry bench share.
type command struct {
	o     Options
	json  string
	file  *outfile.File // the opened file of --json
	quiet bool

	killable string // --faultpoint
}

// sub returns a subcommand that calls run and prints its results. It handles signals and the shared flags.
func (c *command) sub(use, short, long string, run func(ctx context.Context) ([]*Result, error)) *cobra.Command {
	return &cobra.Command{
		Use: use, Short: short, Long: long, Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			cmd.SilenceUsage = true
			ctx, stop := untilSignal(cmd.Context())
			defer stop()
			exe, err := os.Executable()
			if err != nil {
				return err
			}
			for flag, dir := range map[string]string{"profile": c.o.Profile, "keep": c.o.Keep} {
				if dir != "" {
					if err := os.MkdirAll(dir, 0o755); err != nil {
						return fmt.Errorf("--%s: %w", flag, err)
					}
				}
			}
			if c.file, err = outfile.Open("--json", c.json); err != nil {
				return err
			}
			defer c.file.Discard()
			path := strings.Fields(cmd.Parent().CommandPath())[1:]
			c.o.Self = append(append([]string{exe}, path...), "rank")
			if c.killable != "" {
				if _, err := exec.LookPath(c.killable); err != nil {
					return fmt.Errorf("--faultpoint %s: %w", c.killable, err)
				}
				c.o.Killable = append(append([]string{c.killable}, path...), "rank")
			}
			if !c.quiet {
				c.o.Progress = cmd.ErrOrStderr()
			}
			rs, early := run(ctx)
			var i *Interrupted
			if early != nil && errors.As(context.Cause(ctx), &i) {
				early = i
			}
			if early != nil && (use != "all" || len(rs) == 0) {
				return early
			}
			err = c.finish(cmd.OutOrStdout(), rs, use == "all") // after an early end, this prints the results that are complete
			if early != nil {
				return errors.Join(early, err)
			}
			return err
		},
	}
}

// Interrupted is the error of a benchmark that a signal has stopped.
type Interrupted struct{ Signal syscall.Signal }

func (e *Interrupted) Error() string { return fmt.Sprintf("interrupted (%v)", e.Signal) }

// ExitStatus returns 128 plus the signal's number, as a shell does.
func (e *Interrupted) ExitStatus() int { return 128 + int(e.Signal) }

// untilSignal returns a context that the first SIGINT, SIGTERM or SIGHUP cancels, with an Interrupted as its cause. A second signal kills
// the process.
func untilSignal(parent context.Context) (ctx context.Context, stop func()) {
	ctx, cancel := context.WithCancelCause(parent)
	want := []os.Signal{os.Interrupt, syscall.SIGTERM}
	if !signal.Ignored(syscall.SIGHUP) { // it is ignored under nohup
		want = append(want, syscall.SIGHUP)
	}
	got := make(chan os.Signal, 1)
	signal.Notify(got, want...)
	go func() {
		select {
		case sig := <-got:
			signal.Stop(got)
			cancel(&Interrupted{sig.(syscall.Signal)})
		case <-ctx.Done():
		}
	}()
	return ctx, func() {
		signal.Stop(got)
		cancel(nil)
	}
}

func (c *command) finish(w io.Writer, rs []*Result, all bool) error {
	var doc any = rs
	if !all {
		doc = rs[0]
	}
	if c.json != "-" {
		for i, r := range rs {
			if i > 0 {
				fmt.Fprintln(w)
			}
			r.print(w)
		}
		if all {
			fmt.Fprintln(w)
			printSummary(w, rs)
		}
	}
	if err := c.file.JSON(w, doc); err != nil {
		return err
	}
	for _, r := range rs {
		if len(r.Violations) > 0 {
			return ErrViolations
		}
	}
	return nil
}

func single(r *Result, err error) ([]*Result, error) {
	if r != nil {
		r.end()
	}
	return []*Result{r}, err
}

func (c *command) allreduce() *cobra.Command {
	cfg := AllReduceDefaults()
	cmd := c.sub("allreduce", "Time all_reduce", `Time an int64 all_reduce as each rank sees it. Out-of-place and in-place calls alternate, separated by untimed barriers;
then calls run back to back.`,
		func(ctx context.Context) ([]*Result, error) { return single(AllReduce(ctx, c.o, cfg)) })
	f := cmd.Flags()
	f.IntVar(&cfg.Ranks, "ranks", cfg.Ranks, "number of processes")
	bytes := size(cfg.Bytes)
	f.Var(&bytes, "bytes", "buffer size")
	f.IntVar(&cfg.N, "n", cfg.N, "number of calls of each kind")
	links(cmd, &cfg.Links)
	cmd.PreRun = func(*cobra.Command, []string) { cfg.Bytes = int(bytes) }
	return cmd
}

func (c *command) collectives() *cobra.Command {
	cfg := CollectivesDefaults()
	cmd := c.sub("collectives", "Time every operation, by size", `Time each operation from when the last rank enters the call until the last rank returns, on the clock that all processes
share. An untimed barrier separates the calls, and 20 warm-up calls come first. From 1 MiB up, buffers are rotated so that
none is in the cache; the time without rotation is also shown. The last call uses new values, and its whole result is
checked. Finally a rank is killed, to check that the group continues.

As in nccl-tests, a size is that of the larger of a rank's two buffers. The ranks read the SERRY_* variables, such as
SERRY_PLAN, except that --links overrides SERRY_LINKS. Their logs are not shown.

With --hosts, the ranks are divided among network namespaces joined by a bridge, which needs root. Each row then also
shows the bytes that each host sent per call.`,
		func(ctx context.Context) ([]*Result, error) { return single(Collectives(ctx, c.o, cfg)) })
	cmd.Flags().IntVar(&cfg.Ranks, "ranks", cfg.Ranks, "number of processes")
	cmd.Flags().StringVar(&cfg.Link, "links", cfg.Link, "shm: shared memory; tcp: sockets only; rdma: RDMA adapters")
	cmd.Flags().IntVar(&cfg.Hosts, "hosts", 0, "number of network namespaces to run the ranks in; --links then applies within each")
	cmd.Flags().StringVar(&cfg.Rate, "rate", "", "link speed of each host, such as 1gbit or 500mbit (default: no limit)")
	cmd.Flags().StringVar(&cfg.DType, "dtype", cfg.DType, "element type: f32 or bf16")
	selection(cmd, &cfg.Ops, &cfg.Bytes, &cfg.Turns)
	return cmd
}

func (c *command) peers() *cobra.Command {
	cfg := PeersDefaults()
	report := ""
	var res *Result
	cmd := c.sub("peers", "Compare every operation with gloo, Open MPI and MPICH", `Time the same operations with serry (from Go, C and Python), gloo, Open MPI and MPICH. The libraries take turns in each
round. Times are measured as in "serry bench collectives". Ratios to the fastest peer are computed for each round, and
their median is reported.

"make bench-peers" builds the programs that this needs. Libraries that are not installed are reported and skipped.`,
		func(ctx context.Context) ([]*Result, error) {
			var err error
			res, err = Peers(ctx, c.o, cfg)
			return single(res, err)
		})
	measure := cmd.RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		err := measure(cmd, args)
		if res != nil && report != "" { // after the JSON, so that a failure to write the page does not lose the results
			err = errors.Join(err, res.report(report))
		}
		return err
	}
	f := cmd.Flags()
	f.IntSliceVar(&cfg.Ranks, "ranks", cfg.Ranks, "comma-separated numbers of processes")
	f.StringSliceVar(&cfg.Links, "links", cfg.Links, "shm: shared memory; tcp: sockets only; shm,tcp: both, with at most 4 ranks over tcp")
	f.StringSliceVar(&cfg.Who, "who", cfg.Who, "comma-separated libraries")
	f.StringVar(&cfg.Dir, "programs", cfg.Dir, "directory of the programs built by peers/build.sh")
	f.StringVar(&cfg.Python, "python", cfg.Python, "a Python with torch and serry")
	f.StringVar(&report, "report", "", "write tables and plots to this Markdown page, as serry bench report does")
	selection(cmd, &cfg.Ops, &cfg.Bytes, &cfg.Turns)
	return cmd
}

func (c *command) sharing() *cobra.Command {
	cfg := SharingDefaults()
	cmd := c.sub("sharing", "Time a group that competes for its cores", `Measure the CPU time of a waiting group, and how much busy loops and other groups slow a group down.`,
		func(ctx context.Context) ([]*Result, error) { return single(Sharing(ctx, c.o, cfg)) })
	f := cmd.Flags()
	f.IntVar(&cfg.Ranks, "ranks", cfg.Ranks, "number of processes")
	f.DurationVar(&cfg.Late, "late", cfg.Late, "how late the last rank arrives")
	f.IntVar(&cfg.Loops, "loops", cfg.Loops, "number of busy loops")
	f.IntVar(&cfg.Groups, "groups", cfg.Groups, "number of concurrent groups")
	f.IntVar(&cfg.Rounds, "rounds", cfg.Rounds, "number of times to run each case")
	return cmd
}

// selection adds the flags that select what to time, and for how long.
func selection(cmd *cobra.Command, ops *[]string, bytes *[]int64, turns *Turns) {
	f := cmd.Flags()
	f.StringSliceVar(ops, "ops", *ops, "comma-separated operations")
	f.Var((*sizes)(bytes), "bytes", "comma-separated sizes")
	f.IntVar(&turns.Rounds, "rounds", turns.Rounds, "number of times to run each case")
	f.DurationVar(&turns.For, "turn", turns.For, "duration of each run of a case (5 to 2000 calls; fewer for a much slower peer)")
}

func links(cmd *cobra.Command, s *string) {
	cmd.Flags().StringVar(s, "links", *s, "auto: shared memory; tcp: sockets only; rdma: RDMA adapters")
}

func shapeFlags(cmd *cobra.Command, s *shape) {
	f := cmd.Flags()
	f.IntVar(&s.Tokens, "tokens", s.Tokens, "tokens per rank per step")
	f.IntVar(&s.Hidden, "hidden", s.Hidden, "f32 elements per token")
	f.IntVar(&s.TopK, "topk", s.TopK, "experts per token")
	f.IntVar(&s.Experts, "experts", s.Experts, "number of experts")
	f.IntVar(&s.Replicas, "replicas", s.Replicas, "copies of each expert")
}

func (c *command) ep() *cobra.Command {
	cfg := EPDefaults()
	cmd := c.sub("ep", "Time dispatch and combine", `Time dispatch and combine as each rank sees them, between untimed barriers. The experts return their input unchanged.`,
		func(ctx context.Context) ([]*Result, error) { return single(EP(ctx, c.o, cfg)) })
	cmd.Flags().IntVar(&cfg.Ranks, "ranks", cfg.Ranks, "number of processes")
	cmd.Flags().IntVar(&cfg.N, "n", cfg.N, "number of steps")
	links(cmd, &cfg.Links)
	shapeFlags(cmd, &cfg.Shape)
	return cmd
}

func (c *command) failover() *cobra.Command {
	cfg := FailoverDefaults()
	bytes, points := size(cfg.Resident), "all"
	cmd := c.sub("failover", "Kill ranks and time how long the survivors pause", `Kill ranks while every rank runs steps. A step is a Boundary, a dispatch and combine, and an all_reduce or all_gather.
The victim touches --resident bytes, which the kernel must reclaim, and sends itself SIGKILL at a named point in the
code, half of the time in dispatch or combine. The pause lasts from the kill until the last survivor completes its first
step without the victim. A replacement joins before the next kill.

This needs a binary with fault points. Build it with "go build -tags faultpoint -o serry-faultpoint ./cmd/serry", then
run that binary or pass it to --faultpoint.

These are violations: a wrong result, survivors that
disagree, the wrong rank reported lost, a hang of 5 s, and a replacement that cannot join.

Points: `+strings.Join(FailoverPoints(), ", "),
		func(ctx context.Context) ([]*Result, error) { return single(Failover(ctx, c.o, cfg)) })
	f := cmd.Flags()
	f.IntVar(&cfg.Ranks, "ranks", cfg.Ranks, "number of processes")
	f.IntVar(&cfg.Kills, "kills", cfg.Kills, "number of kills")
	f.Var(&bytes, "resident", "resident memory of the victim")
	f.StringVar(&points, "points", points, "comma-separated fault points, or all")
	f.DurationVar(&cfg.Pace, "pace", cfg.Pace, "how long each rank sleeps before a step (this can add to a pause)")
	f.Uint64Var(&cfg.Seed, "seed", cfg.Seed, "seed for the order of the fault points")
	links(cmd, &cfg.Links)
	shapeFlags(cmd, &cfg.Shape)
	cmd.PreRun = func(*cobra.Command, []string) {
		cfg.Resident = int64(bytes)
		if points != "all" {
			cfg.Points = strings.Split(points, ",")
		}
	}
	return cmd
}

func (c *command) join() *cobra.Command {
	cfg := JoinDefaults()
	cmd := c.sub("join", "Time how long a replacement takes to join", `Kill a rank and start a replacement while the other ranks keep running steps. The time runs from the replacement's call
of Join to the end of its first step.`,
		func(ctx context.Context) ([]*Result, error) { return single(Join(ctx, c.o, cfg)) })
	cmd.Flags().IntVar(&cfg.Ranks, "ranks", cfg.Ranks, "number of processes")
	cmd.Flags().IntVar(&cfg.N, "n", cfg.N, "number of replacements")
	links(cmd, &cfg.Links)
	shapeFlags(cmd, &cfg.Shape)
	return cmd
}

func (c *command) idle() *cobra.Command {
	cfg := IdleDefaults()
	cmd := c.sub("idle", "Measure the CPU time of idle ranks", `Measure the CPU time of ranks that have joined, opened an expert-parallel buffer, and then do nothing.`,
		func(ctx context.Context) ([]*Result, error) { return single(Idle(ctx, c.o, cfg)) })
	cmd.Flags().IntVar(&cfg.Ranks, "ranks", cfg.Ranks, "number of processes")
	cmd.Flags().DurationVar(&cfg.For, "for", cfg.For, "how long to measure")
	links(cmd, &cfg.Links)
	return cmd
}

func (c *command) all() *cobra.Command {
	fraction := 1.0
	cmd := c.sub("all", "Run allreduce, ep, failover, join, idle and sharing", `Run allreduce, ep, failover, join, idle and sharing with their default flags, and print a summary.`,
		func(ctx context.Context) ([]*Result, error) { return All(ctx, c.o, fraction) })
	cmd.Flags().Float64Var(&fraction, "part", fraction, "run only this fraction of the calls, kills, replacements and seconds (above 0, at most 1)")
	return cmd
}

// largeKills is the number of kills in All's failover runs with 1 and 2 GiB resident. It is small, because each victim takes a second or
// two to touch that much memory.
const largeKills = 20

// All runs the basic benchmarks, each with a fraction of its default number of samples. It skips those that this binary cannot run. If it
// ends early, it returns the complete results along with the error.
func All(ctx context.Context, o Options, fraction float64) ([]*Result, error) {
	var bad checks
	bad.that(0 < fraction && fraction <= 1, "part", fraction, "more than 0, at most 1") // this also rejects NaN
	if err := bad.err(); err != nil {
		return nil, err
	}
	a, e, f, j, i := AllReduceDefaults(), EPDefaults(), FailoverDefaults(), JoinDefaults(), IdleDefaults()
	i.For = partOf(i.For, fraction)
	s := SharingDefaults()
	s.Late, s.Rounds = partOf(s.Late, fraction), part(s.Rounds, fraction)
	a.N, e.N, f.Kills, j.N = part(a.N, fraction), part(e.N, fraction), part(f.Kills, fraction), part(j.N, fraction)
	failover := func(f FailoverConfig) func() (*Result, error) {
		return func() (*Result, error) {
			if !faultpoint.Enabled && o.Killable == nil {
				r := newResult("failover", f, "%d ranks, %d kills, %s resident", f.Ranks, f.Kills, bytesize.Text(f.Resident))
				r.Skipped = ErrNoFaultpoints.Error()
				return r, nil
			}
			return Failover(ctx, o, f)
		}
	}
	large, larger := f, f
	large.Resident, larger.Resident = int64(float64(1<<30)*fraction), int64(float64(2<<30)*fraction)
	large.Kills, larger.Kills = part(largeKills, fraction), part(largeKills, fraction)
	var rs []*Result
	for _, run := range []func() (*Result, error){
		func() (*Result, error) { return AllReduce(ctx, o, a) },
		func() (*Result, error) { return EP(ctx, o, e) },
		failover(f),
		failover(large),
		failover(larger),
		func() (*Result, error) { return Join(ctx, o, j) },
		func() (*Result, error) { return Idle(ctx, o, i) },
		func() (*Result, error) { return Sharing(ctx, o, s) },
	} {
		r, err := run()
		if err != nil {
			return rs, err
		}
		r.end()
		rs = append(rs, r)
	}
	return rs, nil
}
