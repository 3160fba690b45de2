package views

import (
	"gonum.org/v1/plot/plotter"

	"github.com/serry-project/serry/cmd/serry/internal/sim/chart"
)

// Plot draws messages and time of each change against the number of ranks, into a file whose name ends in .svg or .png.
func Plot(cs []Change, file string) error {
	return chart.Draw([][]chart.Panel{{
		panel(cs, "messages, of all ranks together", func(c Change) float64 { return float64(c.All.Sent) }),
		panel(cs, "milliseconds until the last one has the view", func(c Change) float64 { return c.Took.Seconds() * 1000 }),
	}}, file)
}

func panel(cs []Change, title string, y func(Change) float64) chart.Panel {
	p := chart.Panel{Title: title}
	for _, what := range []string{Host, Coordinator, Join, Death} {
		line := chart.Line{Name: what}
		for _, c := range cs {
			if v := y(c); c.What == what && v > 0 {
				line.Points = append(line.Points, plotter.XY{X: float64(c.World), Y: v})
			}
		}
		p.Lines = append(p.Lines, line)
	}
	return p
}
