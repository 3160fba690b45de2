package bench

import (
	"image/color"
	"math"
	"slices"
	"strings"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"

	figure "github.com/serry-project/serry/cmd/serry/internal/sim/chart"
	"github.com/serry-project/serry/internal/base/bytesize"
)

// chart is a grid of panels that plot a value against the message size, on shared logarithmic axes.
type chart struct {
	sizes  []int64
	panels []panel
	label  string               // the label of the y axis
	steps  []float64            // the positions of the y ticks within each decade
	tick   func(float64) string // formats the label of a y tick
}

// panel is one plot in a chart.
type panel struct {
	title  string
	legend bool
	curves []curve
}

// curve is one line in a panel.
type curve struct {
	name  string // empty for a curve that is not in the legend
	style draw.LineStyle
	at    func(bytes int64) float64 // returns the value at a size, or 0 if it was not measured
}

func solid(c color.Color) draw.LineStyle { return draw.LineStyle{Color: c, Width: 1.4} }

func dashed(dashes ...vg.Length) draw.LineStyle {
	return draw.LineStyle{Color: color.Black, Width: 0.8, Dashes: dashes}
}

// draw writes an .svg or .png file, unless there are fewer than two sizes.
func (c *chart) draw(file string) (drawn bool, err error) {
	if len(c.sizes) < 2 || len(c.panels) == 0 {
		return false, nil
	}
	slices.Sort(c.sizes)
	var plots []*plot.Plot
	low, high := math.Inf(1), 0.0
	for _, panel := range c.panels {
		p, err := c.plot(panel)
		if err != nil {
			return false, err
		}
		plots, low, high = append(plots, p), min(low, p.Y.Min/1.2), max(high, p.Y.Max*1.2)
	}
	var ticks plot.ConstantTicks
	for exponent := -4; exponent < 10; exponent++ {
		for _, step := range c.steps {
			if y := step * math.Pow10(exponent); low <= y && y <= high {
				ticks = append(ticks, plot.Tick{Value: y, Label: c.tick(y)})
			}
		}
	}
	for _, p := range plots {
		p.Y.Min, p.Y.Max, p.Y.Tick.Marker = low, high, ticks
	}
	columns := min(len(plots), 3)
	if len(plots) == 4 {
		columns = 2
	}
	for len(plots)%columns != 0 {
		plots = append(plots, nil)
	}
	return true, figure.Save(slices.Collect(slices.Chunk(plots, columns)), file)
}

func (c *chart) plot(panel panel) (*plot.Plot, error) {
	p := plot.New()
	p.Title.Text, p.X.Label.Text, p.Y.Label.Text = panel.title, "bytes", c.label
	p.Title.TextStyle.Font.Size, p.Title.Padding = 11, 6
	p.X.Scale, p.Y.Scale = plot.LogScale{}, plot.LogScale{}
	p.Legend.Top, p.Legend.Left, p.Legend.TextStyle.Font.Size, p.Legend.Padding = true, true, 11, 1
	grid := plotter.NewGrid()
	grid.Horizontal.Color, grid.Vertical.Color = color.Gray{225}, color.Gray{225}
	p.Add(grid)
	var ticks plot.ConstantTicks
	for _, n := range c.sizes {
		ticks = append(ticks, plot.Tick{Value: float64(n), Label: strings.NewReplacer(" ", "", "iB", "", "B", "").Replace(bytesize.Text(n))})
	}
	p.X.Tick.Marker, p.X.Tick.Label.Font.Size = ticks, 8
	for _, curve := range panel.curves {
		var points plotter.XYs
		for _, n := range c.sizes {
			if y := curve.at(n); y > 0 {
				points = append(points, plotter.XY{X: float64(n), Y: y})
			}
		}
		if len(points) == 0 {
			continue
		}
		line, err := plotter.NewLine(points)
		if err != nil {
			return nil, err
		}
		line.LineStyle = curve.style
		p.Add(line)
		if panel.legend && curve.name != "" {
			p.Legend.Add(curve.name, line)
		}
	}
	return p, nil
}
