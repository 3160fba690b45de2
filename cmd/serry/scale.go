package main

import (
	"fmt"
	"text/tabwriter"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/outfile"
	"github.com/serry-project/serry/cmd/serry/internal/sim/scale"
	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/base/bytesize"
	"github.com/serry-project/serry/internal/base/progress"
	"github.com/serry-project/serry/internal/transport/costs"
)

func scaleCommand() *cobra.Command {
	var ranks []int
	var bytes []string
	var jsonFile, plotFile string
	var quiet bool
	cmd := &cobra.Command{
		Use:   "scale",
		Short: "Compare simulated operations on up to 1,024 ranks with their lower bounds",
		Long: `Run every operation with one rank per host, over a simulated network that has the TCP costs measured on this machine.
Time and message count are compared with the lower bound: log2(ranks) hops, plus the bytes that must pass through a
rank's port. The operations and the choice of algorithm are the production code. 1,024 ranks need 14 GiB of memory and
more than a minute.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			sizes, err := parseSizes(bytes)
			if err != nil {
				return err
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
			var line *progress.Line
			if !quiet {
				line = progress.On(cmd.ErrOrStderr())
			}
			measured, source := costs.Host()
			var all []scale.Row
			for i := 0; i < len(ranks) && err == nil; i++ {
				line.Say("world %d of %d: %s", i+1, len(ranks), progress.Count(ranks[i], "rank"))
				var rows []scale.Row
				rows, err = scale.Measure(s.ctx, measured, ranks[i], sizes)
				all = append(all, rows...)
			}
			line.Clear()
			if sig := s.first(); sig != 0 {
				return &exitCode{128 + int(sig), fmt.Errorf("interrupted (%v)", sig)}
			} else if err != nil {
				return err
			}
			out := cmd.OutOrStdout()
			if jsonFile != "-" {
				printCosts(out, measured, source)
				t := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
				fmt.Fprintln(t, "ranks\top\tbytes\tplan\tms\tbound\tratio\tmessages\tbound\t")
				for _, r := range all {
					fmt.Fprintf(t, "%d\t%s\t%s\t%v\t%.3f\t%.3f\t%.2f\t%d\t%d\t\n", r.Ranks, r.Op, bytesize.Exact(int64(r.Bytes)), r.Plan,
						ms(r.Time), ms(r.Bound), r.Ratio(), r.Messages, r.Rounds)
				}
				if err := t.Flush(); err != nil {
					return err
				}
			}
			if plotFile != "" {
				if err := scale.Plot(all, sizes, plotFile); err != nil {
					return fmt.Errorf("--plot: %w", err)
				}
			}
			return file.JSON(out, struct {
				Costs plan.Costs  `json:"costs"`
				Rows  []scale.Row `json:"rows"`
			}{measured, all})
		},
	}
	f := cmd.Flags()
	f.IntSliceVar(&ranks, "ranks", []int{2, 4, 8, 16, 32, 64, 128, 256}, "comma-separated world sizes")
	f.StringSliceVar(&bytes, "bytes", []string{"8", "1MiB"}, "comma-separated message sizes, counting the parts of all ranks")
	f.StringVar(&jsonFile, "json", "", jsonUsage)
	f.BoolVarP(&quiet, "quiet", "q", false, "do not print progress on stderr")
	f.StringVar(&plotFile, "plot", "", "plot the ratios to this .svg or .png file")
	return cmd
}
