package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"text/tabwriter"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/chaos"
	"github.com/serry-project/serry/cmd/serry/internal/outfile"
	"github.com/serry-project/serry/internal/base/faultpoint"
)

func chaosCommand() *cobra.Command {
	cfg := chaos.Defaults()
	var jsonFile, keep, tagged, scenario string
	var quiet bool
	var resident int64
	names, about := chaos.Kinds()
	var kinds strings.Builder
	for i := range names {
		fmt.Fprintf(&kinds, "  %-7s %s\n", names[i], about[i])
	}
	cmd := &cobra.Command{
		Use:   "chaos",
		Short: "Run fault-injection tests against real processes",
		Long: `Start ranks as processes, run a random program on them, and inject faults. The program covers every operation,
overlapping subgroups, asynchronous calls, messages, dispatch and combine. What the ranks observe is checked against
the guarantees P1 to P11 (see docs/design/reliability.md), and every result against the inputs of its contributors.
The seed determines the program and the faults, but not how the kernel schedules the processes.

Kinds of fault (--kinds):
` + kinds.String() + `
With --hosts, the ranks run in temporary network namespaces, which needs root. With --links rdma, the run also checks
the devices' packet counters, and that no queue pair or registration is leaked.

Killing a rank at a named point in the code needs a binary with fault points. Build it with
"go build -tags faultpoint -o serry-faultpoint ./cmd/serry", then run that binary or pass it to --faultpoint.

--scenario runs a fixed scenario instead of random faults, and compares its measurements with limits. Use "list" to list
the scenarios and "all" to run them all. A scenario injects its own number of faults, or --faults if that is smaller, and
may override the ranks, hosts, links, deadline and memory. Those that drop or reject packets need nftables.

Exit status: 1 if a guarantee was violated. The histories, and the event logs for "serry replay", are then saved under
--keep. A missed limit does not change the exit status, because a busy machine can cause it. An interrupted run prints
its results so far.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if scenario == "list" {
				t := tabwriter.NewWriter(cmd.OutOrStdout(), 0, 0, 2, ' ', 0)
				for _, s := range chaos.Scenarios() {
					fmt.Fprintf(t, "%s\t%s\n", s.Name, s.About)
				}
				return t.Flush()
			}
			exe, err := os.Executable()
			if err != nil {
				return err
			}
			o := chaos.Options{Self: []string{exe, "chaos", "rank"}, Tagged: faultpoint.Enabled, Keep: keep}
			if tagged != "" {
				if tagged, err = exec.LookPath(tagged); err != nil {
					return fmt.Errorf("--faultpoint: %w", err)
				}
				if tagged, err = filepath.Abs(tagged); err != nil {
					return err
				}
				o.Self[0], o.Tagged = tagged, true
			}
			if !quiet {
				o.Progress = cmd.ErrOrStderr()
			}
			cfg.Command = "serry " + strings.Join(os.Args[1:], " ")
			cfg.Resident = resident << 20
			s := catch()
			defer s.release()
			if keep != "" {
				if err := outfile.Dir("--keep", keep); err != nil {
					return err
				}
			}
			file, err := outfile.Open("--json", jsonFile)
			if err != nil {
				return err
			}
			defer file.Discard()
			results, early := chaos.RunScenarios(s.ctx, o, cfg, scenario)
			if len(results) > 0 {
				err = chaosResults(cmd.OutOrStdout(), results, file, jsonFile != "-", scenario == "all")
			}
			if sig := s.first(); sig != 0 {
				return &exitCode{128 + int(sig), errors.Join(fmt.Errorf("interrupted (%v)", sig), err)}
			}
			return errors.Join(early, err)
		},
	}
	f := cmd.Flags()
	f.IntVar(&cfg.Ranks, "ranks", cfg.Ranks, "number of ranks (3 to 64)")
	f.IntVar(&cfg.Faults, "faults", cfg.Faults, "number of faults to inject")
	f.Uint64Var(&cfg.Seed, "seed", cfg.Seed, "seed for the program and the faults")
	f.StringVar(&cfg.Links, "links", cfg.Links, "shm: shared memory; tcp: sockets only; mixed: half of the ranks use each; rdma: RDMA adapters")
	f.IntVar(&cfg.Hosts, "hosts", cfg.Hosts, "number of hosts, simulated by network namespaces (1: no namespaces)")
	f.StringSliceVar(&cfg.Kinds, "kinds", nil, "comma-separated kinds of fault (default: all that are possible here)")
	f.StringSliceVar(&cfg.Points, "points", nil, "comma-separated fault points (default: all)")
	f.BoolVar(&cfg.GPU, "gpu", false, "keep the buffers of collectives, messages and ep in GPU memory (has not run on a real GPU)")
	f.Int64Var(&resident, "resident", 64, "resident memory of each rank, in MiB")
	f.DurationVar(&cfg.Deadline, "deadline", cfg.Deadline, "how late a rank may be before it is evicted")
	f.IntVar(&cfg.PerWorld, "per-world", cfg.PerWorld, "faults to inject before starting a new world with a new program")
	f.StringVar(&scenario, "scenario", "", `run this scenario; "list" lists them and "all" runs them all`)
	f.StringVar(&tagged, "faultpoint", "", "run the ranks with this serry binary, built with -tags faultpoint")
	f.StringVar(&keep, "keep", filepath.Join(os.TempDir(), "serry-chaos-kept"), "directory for the histories and event logs of failed runs")
	f.StringVar(&jsonFile, "json", "", jsonUsage)
	f.BoolVarP(&quiet, "quiet", "q", false, "do not print progress on stderr")
	cmd.AddCommand(&cobra.Command{
		Use: "rank JSON", Hidden: true, Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return chaos.Rank(context.Background(), args[0], os.Stdin, os.Stdout)
		},
	})
	cmd.AddCommand(&cobra.Command{
		Use: "steps PID", Hidden: true, Args: cobra.ExactArgs(1),
		RunE: func(_ *cobra.Command, args []string) error { return chaos.Steps(args[0], os.Stdout) },
	})
	return cmd
}

// chaosResults writes the results as JSON to file, and also prints them if text is set. It returns an error if a guarantee was violated.
func chaosResults(out io.Writer, results []*chaos.Result, file *outfile.File, text, all bool) error {
	var doc any = results
	if !all {
		doc = results[0]
	}
	err := file.JSON(out, doc)
	failed := false
	for _, r := range results {
		if text {
			r.Print(out)
		}
		failed = failed || r.Failed()
	}
	if failed {
		err = errors.Join(err, errors.New("chaos: a guarantee was violated"))
	}
	return err
}
