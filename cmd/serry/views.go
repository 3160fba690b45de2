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
	"github.com/serry-project/serry/internal/progress"
)

func viewsCommand() *cobra.Command {
	cfg := views.Defaults()
	var ranks []int
	var jsonFile, plotFile string
	var quiet bool
	cmd := &cobra.Command{
		Use:   "views",
		Short: "Count what a change of the view costs, up to 1,024 ranks",
		Long: `Let ranks, a coordinator and a host die and a rank join in simulated worlds of growing size, and count the messages and
the time until all have the new view. The agents, machines and messages are those of production; the network is simulated,
and what the agents compute takes as long as it takes here (--cpu=false: no time, and every run gives the same).

The time counts from the first evidence: the kernel's word of a death on the same host, or a second of silence of a whole
host.`,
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
			defer file.GiveUp()
			out := cmd.OutOrStdout()
			t := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
			fmt.Fprintln(t, "ranks\thosts\tms\tmessages\tfor each rank\tKiB\tof the busiest: messages\tms of its processor\tviews\t what\t")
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
				if all = append(all, cs...); err != nil {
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
	f.IntSliceVar(&ranks, "ranks", []int{2, 4, 8, 16, 32, 64, 128, 256, 512, 1024}, "sizes of the worlds")
	f.IntVar(&cfg.PerHost, "per-host", cfg.PerHost, "ranks of a host")
	f.IntVar(&cfg.HostUpTo, "host-up-to", cfg.HostUpTo, "largest world that loses a host: a larger one takes minutes")
	f.BoolVar(&cfg.CPU, "cpu", cfg.CPU, "what is computed takes its time")
	f.Uint64Var(&cfg.Seed, "seed", cfg.Seed, "what is drawn: when each notices the silence of a host")
	f.StringVar(&jsonFile, "json", "", jsonUsage)
	f.BoolVarP(&quiet, "quiet", "q", false, "no progress on stderr")
	f.StringVar(&plotFile, "plot", "", "draw messages and times into this .svg or .png")
	return cmd
}

func ms(d time.Duration) float64 { return d.Seconds() * 1000 }

// checkWorlds refuses --ranks and --plot before the work begins.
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
		plot.GiveUp() // it is opened again to be drawn
	}
	return err
}
