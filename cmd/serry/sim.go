package main

import (
	"fmt"
	"io"
	"os"
	"runtime"
	"runtime/debug"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/outfile"
	"github.com/serry-project/serry/cmd/serry/internal/sim"
	"github.com/serry-project/serry/internal/base/progress"
)

func simCommand() *cobra.Command {
	var o sim.Options
	var seed uint64
	var n, threads int
	var jsonFile string
	var quiet bool
	cmd := &cobra.Command{
		Use:   "sim",
		Short: "Check the guarantees in simulated runs with faults",
		Long: `Run serry's production code (process groups, membership, collectives and links) in a deterministic simulator. Each
schedule is one run in virtual time, whose hosts, shared memory, connections, clocks and faults are derived from a seed.
What the ranks observe is checked against the guarantees P1 to P15 (see docs/design/reliability.md), and every result against
the inputs of its contributors. Unless all of its ranks die first, a schedule has
` + sim.Least() + `.

The same seed always gives the same schedule. A failing schedule is reported with its seed. With up to 64 ranks, the
report also lists the faults that are not needed to reproduce it. To see every event in it:

  serry sim --seed 4711 --schedules 1 --trace

Exit status: 1 if a guarantee was violated.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if n < 1 || threads < 1 {
				return &exitCode{exitUsage, fmt.Errorf("--schedules and --threads must be 1 or more")}
			}
			if threads > 1024 {
				return &exitCode{exitUsage, fmt.Errorf("--threads %d: want at most 1024", threads)}
			}
			if o.Trace && jsonFile == "-" {
				return &exitCode{exitUsage, fmt.Errorf("--trace and --json - both write to stdout: give --json a file name")}
			}
			if o.Ranks == 1 || o.Ranks < 0 || o.Ranks > 256 || o.Hosts < 0 || o.Hosts > 16 {
				return &exitCode{exitUsage, fmt.Errorf("--ranks must be 2 to 256 and --hosts 1 to 16, or 0 for random")}
			}
			if o.Faults != 0 && (o.Faults < sim.LeastFaults || o.Faults > 100) {
				return &exitCode{exitUsage, fmt.Errorf("--faults must be %d to 100, or 0 for random", sim.LeastFaults)}
			}
			if o.Ranks > 64 { // such a world uses up to 12 GB, and by default the heap would grow to twice that
				defer debug.SetGCPercent(debug.SetGCPercent(30))
				if !cmd.Flags().Changed("threads") {
					threads = 1
				}
			}
			s := catch()
			defer s.release()
			file, err := outfile.Open("--json", jsonFile)
			if err != nil {
				return err
			}
			defer file.Discard()
			if o.Trace {
				var r sim.Runner
				for i := uint64(0); i < uint64(n) && s.ctx.Err() == nil; i++ {
					fmt.Fprintf(cmd.OutOrStdout(), "seed %d\n%s", seed+i, r.Run(seed+i, o).Trace)
				}
				o.Trace = false
			}
			begin := time.Now()
			var line *progress.Line
			if !quiet {
				line = progress.On(cmd.ErrOrStderr())
			}
			b := sim.Run(s.ctx, seed, n, threads, o, func(done, failed int) {
				line.Say("%d of %s, %d failed, %v", done, progress.Count(n, "schedule"), failed, time.Since(begin).Round(time.Second))
			})
			line.Clear()
			b.Command = "serry " + strings.Join(os.Args[1:], " ")
			if err := simResult(cmd.OutOrStdout(), b, file, jsonFile != "-"); err != nil {
				return err
			}
			if sig := s.first(); sig != 0 {
				return &exitCode{128 + int(sig), fmt.Errorf("interrupted (%v) after %s", sig, progress.Count(b.Schedules, "schedule"))}
			}
			if b.Violations > 0 {
				return fmt.Errorf("a guarantee was violated in %d of %s: seeds %v", len(b.SeedsFailed), progress.Count(b.Schedules, "schedule"), head(b.SeedsFailed))
			}
			return nil
		},
	}
	f := cmd.Flags()
	f.IntVar(&n, "schedules", 20_000, "number of schedules to run")
	f.Uint64Var(&seed, "seed", 1, "seed of the first schedule; each later one adds 1")
	f.IntVar(&threads, "threads", runtime.NumCPU(), "number of schedules to run in parallel; 1 by default above 64 ranks, because each can need over 12 GB")
	f.Lookup("threads").DefValue = "one for each CPU"
	f.IntVar(&o.Ranks, "ranks", 0, "initial ranks in each schedule, up to 256 (0: random, 2 to 64)")
	f.IntVar(&o.Hosts, "hosts", 0, "hosts in each schedule (0: random, 1 to 16)")
	f.IntVar(&o.Faults, "faults", 0, fmt.Sprintf("faults in each schedule (0: random, at least %d)", sim.LeastFaults))
	f.BoolVar(&o.Trace, "trace", false, "print every event")
	f.StringVar(&jsonFile, "json", "", jsonUsage)
	f.BoolVarP(&quiet, "quiet", "q", false, "do not print progress on stderr")
	cmd.AddCommand(viewsCommand(), scaleCommand(), simReplayCommand())
	return cmd
}

func head(seeds []uint64) any {
	if len(seeds) > 10 {
		return fmt.Sprint(seeds[:10], " and more")
	}
	return seeds
}

func simResult(out io.Writer, b *sim.Batch, file *outfile.File, text bool) error {
	if err := file.JSON(out, b); err != nil || !text {
		return err
	}
	fmt.Fprintf(out, "%s from seed %d in %.0f s (%.0f/s, %s): %d operations, %d views, %d shared-memory accesses, %.0f s of virtual time; %d distinct end states, up to %d ranks\n",
		progress.Count(b.Schedules, "schedule"), b.Seed, b.Seconds, b.PerSecond, progress.Count(b.Cores, "core"), b.Operations, b.Views, b.Accesses, b.Virtual, b.EndStates, b.Deepest)
	t := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(t, "fault\t% of schedules\t")
	for _, k := range sim.Kinds() {
		fmt.Fprintf(t, "%v\t%.2f\t\n", k, 100*b.Coverage[k.String()])
	}
	if err := t.Flush(); err != nil {
		return err
	}
	fmt.Fprintf(out, "%d reached the full length (%s); in %d all ranks died first\n", b.Schedules-b.Short, sim.Least(), b.Short)
	for _, f := range b.Failed[:min(len(b.Failed), 20)] {
		fmt.Fprintf(out, "seed %d, %d ranks: %s\n  faults: %s\n", f.Seed, f.Ranks, strings.Join(f.Violations, "\n  "), strings.Join(f.Faults, "; "))
		if len(f.Without) > 0 {
			fmt.Fprintf(out, "  faults not needed to reproduce it: %v\n", f.Without)
		}
	}
	fmt.Fprintf(out, "violations: %d\n", b.Violations)
	return nil
}
