// Package chart draws what simulations count against the number of ranks, on logarithmic axes.
package chart

import (
	"fmt"
	"image/color"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"
)

// Panel is one plot. A line's colour follows from its index.
type Panel struct {
	Title string
	Lines []Line
	Bar   float64 // the height of a dashed horizontal line, or 0 for none
}

// Line is a named series of points. All values must be above zero, because the axes are logarithmic.
type Line struct {
	Name   string
	Points plotter.XYs
}

var colors = []color.RGBA{{192, 44, 52, 255}, {214, 126, 24, 255}, {32, 132, 76, 255}, {44, 102, 176, 255}, {136, 72, 168, 255}, {70, 70, 70, 255}}

// Check returns an error unless the file's name has an extension that Draw can write.
func Check(file string) error {
	if ext := filepath.Ext(file); ext != ".svg" && ext != ".png" {
		return fmt.Errorf("%s: want a name that ends in .svg or .png", file)
	}
	return nil
}

// Draw writes rows of panels into a file. The first panel has the legend.
func Draw(rows [][]Panel, file string) error {
	if err := Check(file); err != nil {
		return err
	}
	plots := make([][]*plot.Plot, len(rows))
	for i, row := range rows {
		for j := range row {
			p, err := row[j].plot(i+j == 0)
			if err != nil {
				return err
			}
			plots[i] = append(plots[i], p)
		}
	}
	return Save(plots, file)
}

// Color returns the colour of a plot's line number i.
func Color(i int) color.Color { return colors[i%len(colors)] }

// Save writes rows of plots of any kind into a file whose name has passed Check. The rows have equal lengths; nil leaves a gap.
func Save(plots [][]*plot.Plot, file string) error { return SaveWithHeading(plots, "", file) }

// SaveWithHeading is Save with some lines of text above the plots.
func SaveWithHeading(plots [][]*plot.Plot, heading, file string) error {
	style, above := plot.New().Title.TextStyle, vg.Length(0)
	if heading != "" {
		above = style.Height(heading) + 14
	}
	c, err := draw.NewFormattedCanvas(380*vg.Length(len(plots[0])), 330*vg.Length(len(plots))+above, strings.TrimPrefix(filepath.Ext(file), "."))
	if err != nil {
		return err
	}
	tiles := draw.Tiles{Rows: len(plots), Cols: len(plots[0]), PadX: 16, PadY: 12, PadTop: 6 + above, PadBottom: 4, PadLeft: 4, PadRight: 12}
	page := draw.New(c)
	page.SetColor(color.White) // between the plots too, on a dark page
	page.Fill(page.Rectangle.Path())
	page.FillText(style, vg.Point{X: page.Center().X, Y: page.Max.Y - 6}, heading)
	for i, row := range plot.Align(plots, tiles, page) {
		for j, tile := range row {
			if plots[i][j] != nil {
				plots[i][j].Draw(tile)
			}
		}
	}
	f, err := os.Create(file)
	if err != nil {
		return err
	}
	if _, err = c.WriteTo(f); err != nil {
		_ = f.Close()
		return err
	}
	return f.Close()
}

func (x *Panel) plot(legend bool) (*plot.Plot, error) {
	p := plot.New()
	p.Title.Text, p.X.Label.Text = x.Title, "ranks"
	p.Title.TextStyle.Font.Size, p.Title.Padding = 11, 6
	p.Legend.Top, p.Legend.Left, p.Legend.TextStyle.Font.Size = true, true, 9
	p.X.Scale, p.Y.Scale = plot.LogScale{}, plot.LogScale{}
	p.Y.Tick.Marker = plot.LogTicks{Prec: -1}
	grid := plotter.NewGrid()
	grid.Horizontal.Color, grid.Vertical.Color = color.Gray{225}, color.Gray{225}
	p.Add(grid)
	var ticks plot.ConstantTicks
	for i, l := range x.Lines {
		if len(l.Points) == 0 {
			continue
		}
		line, dots, err := plotter.NewLinePoints(l.Points)
		if err != nil {
			return nil, err
		}
		line.Color, line.Width = Color(i), 1.4
		// Later lines have smaller dots, so that equal points show as rings.
		dots.Color, dots.Shape, dots.Radius = line.Color, draw.CircleGlyph{}, vg.Length(1+len(x.Lines)-i)
		p.Add(line, dots)
		if legend {
			p.Legend.Add(l.Name, line)
		}
		for _, pt := range l.Points {
			if t := (plot.Tick{Value: pt.X, Label: fmt.Sprint(pt.X)}); !slices.Contains(ticks, t) {
				ticks = append(ticks, t)
			}
		}
	}
	if len(ticks) == 0 {
		return nil, fmt.Errorf("%s: there is nothing to draw", x.Title)
	}
	if x.Bar > 0 {
		p.Add(&plotter.Line{XYs: plotter.XYs{{X: p.X.Min, Y: x.Bar}, {X: p.X.Max, Y: x.Bar}},
			LineStyle: draw.LineStyle{Color: color.Black, Width: 0.8, Dashes: []vg.Length{4, 3}}})
	}
	p.X.Tick.Marker = ticks
	p.Y.Min, p.Y.Max = 0.9*p.Y.Min, math.Pow(10, math.Ceil(math.Log10(p.Y.Max)))
	return p, nil
}
