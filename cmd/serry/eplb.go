package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"text/tabwriter"

	"github.com/spf13/cobra"

	"github.com/serry-project/serry/cmd/serry/internal/loads"
	"github.com/serry-project/serry/ep/eplb"
	"github.com/serry-project/serry/ep/route"
	"github.com/serry-project/serry/internal/base/progress"
)

const eplbHelp = `Place the experts of each layer on ranks, from their loads. Print the balance (mean rank load divided by the highest), the
most experts that are lost with one rank or one host, and how many experts must be copied to get there.

The default algorithm, cover, first gives every expert a replica on a second rank (a second host if there is one), then
balances, and moves few experts. deepseek is DeepSeek's EPLB, which only balances.

FILE (- for standard input) is JSON or CSV, up to 64 MiB:
  JSON  an array [expert], [layer][expert] or [step][layer][expert], alone or under "loads", "logical_count" or "weight";
        or one of the tables below, as pandas' to_json writes it by columns or records
  CSV   a row for each layer and a column for each expert, with an optional header and "layer" column;
        or the columns expert, load and optionally layer. Commas, semicolons, tabs or spaces separate the columns
Layers keep the numbers of the "layer" column. Without one they count from 0. Index, step and total columns and a
total row are left out. A list has as many experts as its highest one says, so give --experts if the last ones may have no row.

Moves are counted from the layout in --current. Without it they are counted from one replica of each expert, in equal
blocks; or with --lose, from the placement on all ranks.`

// eplbFlags are the flags of serry eplb.
type eplbFlags struct {
	experts, ranks, hosts, slots, groups int
	algorithm, current                   string
	lose                                 []int
	tolerance                            float64
	json                                 bool
}

// placedLayer is one layer in the output of serry eplb.
type placedLayer struct {
	Layer  *int        `json:"layer"` // nil in a file from an earlier release
	Layout eplb.Layout `json:"layout"`
	eplb.Report
	BalanceBefore float64     `json:"balance_before"`
	Moves         []eplb.Move `json:"moves"`
}

// placedLayers is the JSON that --json prints and --current reads.
type placedLayers struct {
	Experts int           `json:"experts"`
	Layers  []placedLayer `json:"layers"`
}

// layoutOf returns the layout of layer id. If the layers have no numbers, it goes by position. If p has no layers, the layout is nil and ok
// is true.
func (p placedLayers) layoutOf(id, position int) (_ eplb.Layout, ok bool) {
	if len(p.Layers) == 0 {
		return nil, true
	}
	if l := p.Layers[position]; l.Layer == nil || *l.Layer == id {
		return l.Layout, true
	}
	for _, l := range p.Layers {
		if l.Layer != nil && *l.Layer == id {
			return l.Layout, true
		}
	}
	return nil, false
}

func eplbCommand() *cobra.Command {
	var o eplbFlags
	cmd := &cobra.Command{
		Use:   "eplb FILE",
		Short: "Place experts on ranks from their loads",
		Long:  eplbHelp,
		Example: `  serry eplb loads.csv --ranks 32 --hosts 4 --slots 576 --json > layout.json
  serry eplb loads.csv --ranks 32 --hosts 4 --slots 576 --current layout.json --lose 5
  serry eplb loads.json --ranks 32 --hosts 4 --slots 288 --algorithm deepseek --groups 8`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := o.check(); err != nil {
				return err
			}
			layers, err := readInput(cmd, args[0], loads.Read)
			if err != nil {
				return err
			}
			if err := o.padToExperts(args[0], layers); err != nil {
				return err
			}
			var current placedLayers
			if o.current != "" {
				if current, err = readInput(cmd, o.current, readLayouts); err != nil {
					return err
				} else if len(current.Layers) != len(layers) {
					return fmt.Errorf("%s has %d layers, but %s has %d", o.current, len(current.Layers), args[0], len(layers))
				}
			}
			out := placedLayers{len(layers[0].Loads), make([]placedLayer, len(layers))}
			for i, l := range layers {
				layout, ok := current.layoutOf(l.ID, i)
				if !ok {
					return fmt.Errorf("%s has no layer %d, which %s has", o.current, l.ID, args[0])
				}
				if out.Layers[i], err = o.place(l.Loads, layout); err != nil {
					return fmt.Errorf("%s, layer %d: %w", args[0], l.ID, err)
				}
				out.Layers[i].Layer = &l.ID
			}
			if o.json {
				return printJSON(cmd.OutOrStdout(), out)
			}
			return o.print(cmd.OutOrStdout(), len(layers[0].Loads), out.Layers)
		},
	}
	f := cmd.Flags()
	f.IntVar(&o.experts, "experts", 0, "experts in each layer; those after the file's last have no load (default: as many as the file has)")
	f.IntVar(&o.ranks, "ranks", 8, "number of ranks")
	f.IntVar(&o.hosts, "hosts", 1, "number of hosts, each with consecutive ranks")
	f.IntVar(&o.slots, "slots", 0, "experts that all ranks together can hold, a multiple of --ranks (default: 2.25 for each expert)")
	f.StringVar(&o.algorithm, "algorithm", "cover", "cover or deepseek")
	f.IntVar(&o.groups, "groups", 1, "for deepseek: groups of experts, each of which stays on one host if --hosts divides their number")
	f.StringVar(&o.current, "current", "", "the present layout: a file written by --json")
	f.IntSliceVar(&o.lose, "lose", nil, "for cover: comma-separated ranks that are lost")
	f.Float64Var(&o.tolerance, "tolerance", 0.02, "for cover: the share of the balance that may be given up to move fewer experts; 1 only repairs")
	f.BoolVar(&o.json, "json", false, "print JSON, with the layouts and each move")
	return cmd
}

func (o *eplbFlags) check() error {
	switch {
	case o.ranks < 1 || o.ranks > route.MaxRanks:
		return usagef("--ranks %d: want 1 to %d", o.ranks, route.MaxRanks)
	case o.experts < 0 || o.experts > maxExpertsFlag:
		return usagef("--experts %d: want 1 to %d", o.experts, maxExpertsFlag)
	case o.hosts < 1 || o.hosts > o.ranks:
		return usagef("--hosts %d: want 1 to %d, the number of ranks", o.hosts, o.ranks)
	case o.slots < 0 || o.slots%o.ranks != 0:
		return usagef("--slots %d: want the slots of all ranks together, a multiple of %d", o.slots, o.ranks)
	case o.algorithm != "cover" && o.algorithm != "deepseek":
		return usagef("--algorithm %s: want cover or deepseek", o.algorithm)
	case o.algorithm == "deepseek" && len(o.lose) > 0:
		return usagef("--lose needs --algorithm cover")
	case !(o.tolerance > 0 && o.tolerance <= 1):
		return usagef("--tolerance %v: want more than 0, and at most 1", o.tolerance)
	case slices.ContainsFunc(o.lose, func(r int) bool { return r < 0 || r >= o.ranks }):
		return usagef("--lose %v: want ranks from 0 to %d", o.lose, o.ranks-1)
	}
	return nil
}

const maxExpertsFlag = 1 << 16

// padToExperts adds experts without load until each layer has --experts. A list of loads cannot show unused experts after its last row.
func (o *eplbFlags) padToExperts(file string, layers []loads.Layer) error {
	has := len(layers[0].Loads)
	if o.experts == 0 {
		return nil
	}
	if has > o.experts {
		return fmt.Errorf("%s has the experts 0 to %d, which are more than --experts %d", file, has-1, o.experts)
	}
	for i := range layers {
		layers[i].Loads = append(layers[i].Loads, make([]float64, o.experts-has)...)
	}
	return nil
}

func readInput[T any](cmd *cobra.Command, name string, read func(io.Reader) (T, error)) (v T, err error) {
	in := cmd.InOrStdin()
	if name != "-" {
		f, err := os.Open(name)
		if err != nil {
			return v, err
		}
		defer f.Close()
		in = f
	}
	if v, err = read(in); err != nil {
		err = fmt.Errorf("%s: %w", name, err)
	}
	return v, err
}

func readLayouts(r io.Reader) (p placedLayers, err error) {
	text, err := loads.ReadText(r)
	if err != nil {
		return p, err
	}
	const want = `want the output of serry eplb --json, {"layers": [{"layout": [[the experts of rank 0], ...]}, ...]}`
	err = json.Unmarshal(text, &p)
	if wrong, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		return p, fmt.Errorf("%s, but %s is a JSON %s", want, cmp.Or(wrong.Field, "the file"), wrong.Value)
	} else if err != nil {
		return p, fmt.Errorf("%s: %w", want, err)
	}
	if len(p.Layers) == 0 || slices.ContainsFunc(p.Layers, func(l placedLayer) bool { return l.Layout == nil }) {
		return p, errors.New(want + ", but a layout is missing")
	}
	return p, nil
}

func (o *eplbFlags) slotsPerRank(experts int) int {
	if o.slots > 0 {
		return o.slots / o.ranks
	}
	return min((9*experts+4*o.ranks-1)/(4*o.ranks), experts)
}

func (o *eplbFlags) place(load []float64, current eplb.Layout) (l placedLayer, err error) {
	perRank := o.slotsPerRank(len(load))
	p := eplb.Problem{Loads: load, Slots: slices.Repeat([]int{perRank}, o.ranks), Current: current, Fill: o.tolerance < 1, Tolerance: o.tolerance}
	for r := range o.ranks {
		p.Hosts = append(p.Hosts, uint64(r*o.hosts/o.ranks))
	}
	switch {
	case current != nil:
	case len(o.lose) > 0:
		if p.Current, err = eplb.Place(p); err != nil {
			return l, err
		}
	default:
		blocks, err := route.Contiguous(len(load), o.ranks, 1)
		if err != nil {
			return l, err
		}
		p.Current = eplb.LayoutOf(blocks)
	}
	p.Current = append(p.Current, make(eplb.Layout, max(o.ranks-len(p.Current), 0))...)
	for _, r := range o.lose {
		p.Slots[r], p.Current[r] = 0, nil
	}
	if o.algorithm == "deepseek" {
		l.Layout, err = eplb.DeepSeek(load, perRank*o.ranks, o.groups, o.hosts, o.ranks)
	} else {
		l.Layout, err = eplb.Place(p)
	}
	if err != nil {
		return l, err
	}
	before, err := eplb.Evaluate(p.Current, load, nil)
	if err != nil {
		return l, err
	}
	l.BalanceBefore, l.Moves = before.Balance, append([]eplb.Move{}, eplb.Moves(p.Current, l.Layout)...)
	l.Report, err = eplb.Evaluate(l.Layout, load, p.Hosts)
	return l, err
}

func (o *eplbFlags) print(out io.Writer, experts int, layers []placedLayer) error {
	fmt.Fprintf(out, "%s: %s of %d experts on %d ranks with %d slots each\n\n", o.algorithm, progress.Count(len(layers), "layer"), experts, o.ranks, o.slotsPerRank(experts))
	t := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(t, "layer\tbalance before\tbalance\tlost with a rank\tlost with a host\tmoves\tfrom storage\t")
	for _, l := range layers {
		withHost, stored := "-", 0
		if o.hosts > 1 {
			withHost = fmt.Sprint(slices.Max(l.LostWithHost))
		}
		for _, m := range l.Moves {
			if len(m.Sources) == 0 {
				stored++
			}
		}
		fmt.Fprintf(t, "%d\t%.3f\t%.3f\t%d\t%s\t%d\t%d\t\n", *l.Layer, l.BalanceBefore, l.Balance, slices.Max(l.LostWithRank), withHost, len(l.Moves), stored)
	}
	return t.Flush()
}
