package main

import (
	"fmt"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/outfile"
	"github.com/serry-project/serry/cmd/serry/internal/sim/chart"
	"github.com/serry-project/serry/cmd/serry/internal/sim/views"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/progress"
)

func viewsCommand() *cobra.Command {
	cfg := views.Defaults()
	var ranks []int
	var jsonFile, plotFile string
	var quiet bool
	cmd := &cobra.Command{
		Use:   "views",
		Short: "Measure simulated membership changes on up to 1,024 ranks",
		Long: `In simulated worlds of increasing size, kill a rank, the coordinator and a whole host, and add a rank. For each change,
count the messages and the time until every rank has the new membership. The membership code and its messages are the
production code. The network is simulated, and computation takes as long as it does on this machine. With --cpu=false it
takes no time, and the results are deterministic.

Time is counted from the first evidence of a failure: the kernel's notice of a death on the same host, or one second of
silence from a whole host.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if cfg.PerHost < 1 {
				return &exitCode{exitUsage, fmt.Errorf("--per-host %d: want 1 or more", cfg.PerHost)}
			}
			if err := checkWorlds(ranks, plotFile); err != nil {
				return err
			}
			s := catch()
			defer s.release()
			file, err := outfile.Open("--json", jsonFile)
			if err != nil {
				return err
			}
			defer file.Discard()
			out := cmd.OutOrStdout()
			t := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
			fmt.Fprintln(t, "ranks\thosts\tms\tmessages\tper rank\tKiB\tbusiest rank: messages\tCPU ms\tviews\t change\t")
			var all []views.Change
			var line *progress.Line
			if !quiet {
				line = progress.On(cmd.ErrOrStderr())
			}
			for i, n := range ranks {
				line.Say("world %d of %d: %s", i+1, len(ranks), progress.Count(n, "rank"))
				cfg.Ranks = n
				var cs []views.Change
				cs, err = views.Measure(s.ctx, cfg)
				for _, c := range cs {
					fmt.Fprintf(t, "%d\t%d\t%.1f\t%d\t%.1f\t%d\t%d\t%.1f\t%d\t %s\t\n", c.World, c.Hosts, ms(c.Took), c.All.Sent,
						float64(c.All.Sent)/float64(n), c.All.SentBytes>>10, c.Busiest.Sent+c.Busiest.Got, ms(c.Busiest.CPU), c.Views, c.What)
				}
				all = append(all, cs...)
				if err != nil {
					break
				}
			}
			line.Clear()
			if jsonFile != "-" {
				if err := t.Flush(); err != nil {
					return err
				}
			}
			if plotFile != "" && len(all) > 0 {
				if err := views.Plot(all, plotFile); err != nil {
					return fmt.Errorf("--plot: %w", err)
				}
			}
			if err := file.JSON(out, struct {
				views.Config
				Changes []views.Change `json:"changes"`
			}{cfg, all}); err != nil {
				return err
			}
			if sig := s.first(); sig != 0 {
				return &exitCode{128 + int(sig), fmt.Errorf("interrupted (%v) after %s", sig, progress.Count(len(all), "change"))}
			}
			return err
		},
	}
	f := cmd.Flags()
	f.IntSliceVar(&ranks, "ranks", []int{2, 4, 8, 16, 32, 64, 128, 256, 512, 1024}, "comma-separated world sizes")
	f.IntVar(&cfg.PerHost, "per-host", cfg.PerHost, "ranks per host")
	f.IntVar(&cfg.HostUpTo, "host-up-to", cfg.HostUpTo, "largest world in which to kill a host; larger ones take minutes")
	f.BoolVar(&cfg.CPU, "cpu", cfg.CPU, "include the CPU time of the membership code")
	f.Uint64Var(&cfg.Seed, "seed", cfg.Seed, "seed for when each rank notices that a host is silent")
	f.StringVar(&jsonFile, "json", "", jsonUsage)
	f.BoolVarP(&quiet, "quiet", "q", false, "do not print progress on stderr")
	f.StringVar(&plotFile, "plot", "", "plot messages and times to this .svg or .png file")
	return cmd
}

func ms(d time.Duration) float64 { return d.Seconds() * 1000 }

// checkWorlds validates --ranks and --plot before the simulation begins.
func checkWorlds(ranks []int, plotFile string) error {
	for _, n := range ranks {
		if n < 2 || n > fault.MaxSlots {
			return usagef("--ranks %d: want numbers from 2 to %d", n, fault.MaxSlots)
		}
	}
	if err := chart.Check(plotFile); plotFile != "" && err != nil {
		return usagef("--plot %w", err)
	}
	plot, err := outfile.Open("--plot", plotFile)
	if err == nil {
		plot.Discard() // this was only a check; the plot opens the file again
	}
	return err
}
