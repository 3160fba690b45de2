package scale

import (
	"fmt"

	"gonum.org/v1/plot/plotter"

	"github.com/serry-project/serry/cmd/serry/internal/sim/chart"
	"github.com/serry-project/serry/internal/base/bytesize"
)

// Plot draws, for each size, time and messages against ranks as multiples of their lower bounds.
func Plot(rows []Row, sizes []int, file string) error {
	var panels [][]chart.Panel
	for _, bytes := range sizes {
		panel := func(what string, y func(*Row) float64) chart.Panel {
			p := chart.Panel{Title: fmt.Sprintf("buffers of %s: %s", bytesize.Text(bytes), what), Bar: 2}
			for _, kind := range kinds {
				line := chart.Line{Name: kind.String()}
				for _, r := range rows {
					if r.Op == line.Name && r.Bytes == bytes {
						line.Points = append(line.Points, plotter.XY{X: float64(r.Ranks), Y: y(&r)})
					}
				}
				p.Lines = append(p.Lines, line)
			}
			return p
		}
		panels = append(panels, []chart.Panel{
			panel("time / lower bound", (*Row).Ratio),
			panel("messages of the busiest rank / log2 ranks", func(r *Row) float64 { return float64(r.Messages) / float64(r.Rounds) }),
		})
	}
	return chart.Draw(panels, file)
}
