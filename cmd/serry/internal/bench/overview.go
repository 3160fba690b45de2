package bench

import (
	"cmp"
	"fmt"
	"image/color"
	"slices"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/vg"

	"github.com/serry-project/serry/internal/base/bytesize"
)

// matchup defines a table of ratios: each of ours is compared with the fastest of theirs.
type matchup struct {
	title, caption string
	ours, theirs   []string
}

var (
	againstMPI = matchup{
		"From Go and C, relative to MPI",
		"Each cell is serry's median time from Go / from C, divided by that of the fastest MPI. serry is slower where the ratio is bold.",
		[]string{teamGo, peerC}, mpis,
	}
	againstGloo = matchup{
		"From Python, relative to gloo",
		"Each cell is serry's median time divided by gloo's, both through torch.distributed. serry is slower where the ratio is bold.",
		[]string{peerPython}, []string{peerGloo},
	}
)

// relative returns the median time of who divided by the lowest median among theirs, or 0 if either was not measured.
func (rows speeds) relative(c Case, who string, theirs []string) float64 {
	var own, best float64
	for _, s := range rows {
		switch {
		case s.Case != c:
		case s.Who == who:
			own = s.P50
		case slices.Contains(theirs, s.Who) && (best == 0 || s.P50 < best):
			best = s.P50
		}
	}
	if best == 0 {
		return 0
	}
	return own / best
}

// overviewAxes returns the cases of the overview, without ranks and link, and the combinations of ranks and link. Each
// operation appears in the form that every library has.
func (rows speeds) overviewAxes() (cases, setups []Case) {
	for _, s := range rows {
		if s.Op != opMemcpy && s.DType == "f32" && (s.InPlace == inPlaceOf(s.Op) || s.Op == opSend || s.Op == opBarrier) {
			cases = appendNew(cases, Case{Op: s.Op, Bytes: s.Bytes, DType: s.DType, InPlace: s.InPlace})
			setups = appendNew(setups, Case{Ranks: s.Ranks, Link: s.Link})
		}
	}
	order := append(slices.Clone(collectiveOps), opSend)
	slices.SortStableFunc(cases, func(a, b Case) int {
		return cmp.Or(cmp.Compare(slices.Index(order, a.Op), slices.Index(order, b.Op)), cmp.Compare(a.Bytes, b.Bytes))
	})
	return cases, setups
}

func setupText(c Case) string { return fmt.Sprintf("%d ranks, %s", c.Ranks, c.Link) }

// overview has a row for each operation and size, and a column for each number of ranks and kind of link.
func (x *record) overview(m matchup) sheet {
	cases, setups := x.Rows.overviewAxes()
	s := sheet{head: []string{"operation", "size"}}
	for _, setup := range setups {
		s.head = append(s.head, setupText(setup))
	}
	for _, c := range cases {
		line, measured := []string{c.Op, bytesize.Text(c.Bytes)}, false
		for _, setup := range setups {
			c.Ranks, c.Link = setup.Ranks, setup.Link
			cell := ""
			if slices.ContainsFunc(m.ours, func(who string) bool { return x.Rows.relative(c, who, m.theirs) > 0 }) {
				measured = true
				for i, who := range m.ours {
					if i > 0 {
						cell += " / "
					}
					cell += ratioText(x.Rows.relative(c, who, m.theirs))
				}
			}
			line = append(line, cell)
		}
		if measured {
			s.lines = append(s.lines, line)
		}
	}
	return s
}

func ratioText(r float64) string {
	switch {
	case r == 0:
		return "-"
	case r < 0.1:
		return fmt.Sprintf("%.3f", r)
	case r < 1.005:
		return fmt.Sprintf("%.2f", r)
	}
	return fmt.Sprintf("**%.2f**", r)
}

var opColors = map[string]color.Color{
	opAllReduce: color.RGBA{192, 44, 52, 255}, opAllGather: color.RGBA{44, 102, 176, 255}, opReduceScatter: color.RGBA{32, 132, 76, 255},
	opBroadcast: color.RGBA{232, 150, 40, 255}, opAllToAll: color.RGBA{130, 80, 170, 255},
}

// plotRatios draws serry's time from Go relative to the fastest MPI: a panel for each number of ranks and kind of link, and a
// line for each operation. It draws nothing unless some operation was compared at two sizes.
func (x *record) plotRatios(file string) (drawn bool, err error) {
	const columns = 3
	cases, setups := x.Rows.overviewAxes()
	var panels []*plot.Plot
	low, high := 0.5, 2.0
	for _, setup := range setups {
		p := newPanel(setupText(setup), "serry's time / fastest MPI's")
		var sizes []int64
		for _, op := range collectiveOps {
			var points plotter.XYs
			for _, c := range cases {
				c.Ranks, c.Link = setup.Ranks, setup.Link
				if r := x.Rows.relative(c, teamGo, mpis); c.Op == op && c.Bytes > 0 && r > 0 {
					points, sizes = append(points, plotter.XY{X: float64(c.Bytes), Y: r}), appendNew(sizes, c.Bytes)
					low, high = min(low, r), max(high, r)
				}
			}
			if len(points) < 2 {
				continue
			}
			line, err := plotter.NewLine(points)
			if err != nil {
				return false, err
			}
			line.Color, line.Width = opColors[op], 1.4
			p.Add(line)
			if len(panels) == 0 {
				p.Legend.Add(op, line)
			}
		}
		if len(sizes) < 2 {
			continue
		}
		parity := plotter.NewFunction(func(float64) float64 { return 1 })
		parity.Samples, parity.Dashes = 2, []vg.Length{4, 3}
		p.Add(parity)
		markSizes(p, sizes)
		panels = append(panels, p)
	}
	if len(panels) == 0 {
		return false, nil
	}
	low, high = low/1.2, high*1.2
	var ticks plot.ConstantTicks
	for _, y := range []float64{0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 50, 100} {
		if low <= y && y <= high {
			ticks = append(ticks, plot.Tick{Value: y, Label: fmt.Sprint(y)})
		}
	}
	for _, p := range panels {
		p.Y.Min, p.Y.Max, p.Y.Tick.Marker = low, high, ticks
	}
	return true, drawGrid(slices.Collect(slices.Chunk(panels, columns)), file)
}
