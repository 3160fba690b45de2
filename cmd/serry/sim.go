package main

import (
	"fmt"
	"io"
	"os"
	"runtime"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/outfile"
	"github.com/serry-project/serry/cmd/serry/internal/sim"
	"github.com/serry-project/serry/internal/progress"
)

func simCommand() *cobra.Command {
	var o sim.Options
	var seed uint64
	var n, threads int
	var jsonFile string
	var quiet bool
	cmd := &cobra.Command{
		Use:   "sim",
		Short: "Run simulated worlds by the thousand, and check every promise",
		Long: `Run the code that production runs (process groups, agreement, collectives, links) in simulated worlds: processes on
hosts, shared memory, connections and clocks, with faults, all drawn from a seed, in virtual time. Everything that the
processes see is checked against the promises P1 to P10, and every result against what its contributors give.
A schedule has ` + sim.Least() + ` after all of these have worked, unless nobody is left before.

The same seed does exactly the same. A schedule that breaks a promise is told with its seed, and with as few of its
faults as still break it; --trace prints what happens in it, line by line:

  serry sim --seed 4711 --schedules 1 --trace

The exit code is 1 if a promise was not kept.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if n < 1 || threads < 1 {
				return &exitCode{exitUsage, fmt.Errorf("--schedules and --threads must be 1 or more")}
			}
			if threads > 1024 {
				return &exitCode{exitUsage, fmt.Errorf("--threads %d: want at most 1024", threads)}
			}
			if o.Trace && jsonFile == "-" {
				return &exitCode{exitUsage, fmt.Errorf("--trace and --json - both want stdout: give --json a file")}
			}
			if o.Ranks == 1 || o.Ranks < 0 || o.Ranks > 64 || o.Hosts < 0 || o.Hosts > 16 {
				return &exitCode{exitUsage, fmt.Errorf("--ranks is 2 to 64, --hosts 1 to 16 (0: drawn)")}
			}
			if o.Faults != 0 && (o.Faults < sim.LeastFaults || o.Faults > 100) {
				return &exitCode{exitUsage, fmt.Errorf("--faults is %d to 100 (0: drawn)", sim.LeastFaults)}
			}
			s := catch()
			defer s.release()
			file, err := outfile.Open("--json", jsonFile)
			if err != nil {
				return err
			}
			defer file.GiveUp()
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
				return fmt.Errorf("a promise was broken in %d of %s: seeds %v", len(b.SeedsFailed), progress.Count(b.Schedules, "schedule"), head(b.SeedsFailed))
			}
			return nil
		},
	}
	f := cmd.Flags()
	f.IntVar(&n, "schedules", 20_000, "how many worlds")
	f.Uint64Var(&seed, "seed", 1, "seed of the first; the others follow")
	f.IntVar(&threads, "threads", runtime.NumCPU(), "worlds at once")
	f.IntVar(&o.Ranks, "ranks", 0, "ranks that found each world (0: 2 to 64, drawn)")
	f.IntVar(&o.Hosts, "hosts", 0, "hosts of each world (0: 1 to 16, drawn)")
	f.IntVar(&o.Faults, "faults", 0, fmt.Sprintf("faults of each world (0: %d or some more, drawn)", sim.LeastFaults))
	f.BoolVar(&o.Trace, "trace", false, "print what happens")
	f.StringVar(&jsonFile, "json", "", jsonUsage)
	f.BoolVarP(&quiet, "quiet", "q", false, "no progress on stderr")
	cmd.AddCommand(viewsCommand(), scaleCommand())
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
	fmt.Fprintf(out, "%s from seed %d in %.0f s (%.0f/s, %s): %d operations, %d views, %d accesses to shared words, %.0f s of virtual time; %d distinct ends, up to %d ranks\n",
		progress.Count(b.Schedules, "schedule"), b.Seed, b.Seconds, b.PerSecond, progress.Count(b.Cores, "core"), b.Operations, b.Views, b.Accesses, b.Virtual, b.EndStates, b.Deepest)
	t := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(t, "fault\tin % of the schedules\t")
	for _, k := range sim.Kinds() {
		fmt.Fprintf(t, "%v\t%.2f\t\n", k, 100*b.Coverage[k.String()])
	}
	if err := t.Flush(); err != nil {
		return err
	}
	fmt.Fprintf(out, "%s in %d of them; in %d nobody was left before\n", sim.Least(), b.Schedules-b.Short, b.Short)
	for _, f := range b.Failed[:min(len(b.Failed), 20)] {
		fmt.Fprintf(out, "seed %d, %d ranks: %s\n  faults: %s\n  not needed: %v\n", f.Seed, f.Ranks, strings.Join(f.Violations, "\n  "), strings.Join(f.Faults, "; "), f.Without)
	}
	fmt.Fprintf(out, "violations: %d\n", b.Violations)
	return nil
}
