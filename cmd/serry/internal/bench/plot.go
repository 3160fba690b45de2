package bench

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

	"github.com/serry-project/serry/internal/base/bytesize"
)

var peerColors = map[string]color.Color{
	teamGo: color.RGBA{192, 44, 52, 255}, peerC: color.RGBA{232, 120, 60, 255}, peerAlloc: color.RGBA{110, 20, 60, 255}, peerPython: color.RGBA{226, 160, 170, 255},
	peerGloo: color.RGBA{120, 120, 120, 255}, peerOpenMPI: color.RGBA{44, 102, 176, 255}, peerOpenMPICopy: color.RGBA{120, 170, 220, 255},
	peerMPICH: color.RGBA{32, 132, 76, 255},
}

// plot draws the time of an operation by size, a panel for each number of ranks and kind of link, into a file whose name ends in .svg or .png. It draws nothing
// where there are not two sizes.
func (x *record) plot(op, file string) (drawn bool, err error) {
	var panels []Case // without a size
	sizes := map[int64]bool{}
	low, high := math.Inf(1), 0.0
	for _, m := range x.Rows {
		if !m.plotted(op) {
			continue
		}
		sizes[m.Bytes] = true
		if c := (Case{Op: op, Ranks: m.Ranks, Link: m.Link}); !slices.Contains(panels, c) {
			panels = append(panels, c)
		}
	}
	if len(sizes) < 2 {
		return false, nil
	}
	const columns = 3
	rows := (len(panels) + columns - 1) / columns
	grid := make([][]*plot.Plot, rows)
	for i, c := range panels {
		p, l, h, err := x.panel(c)
		if err != nil {
			return false, err
		}
		low, high = min(low, l), max(high, h)
		if i > 0 && panels[i-1].Link == c.Link {
			p.Legend = plot.NewLegend()
		}
		grid[i/columns] = append(grid[i/columns], p)
	}
	for _, row := range grid {
		for _, p := range row {
			p.Y.Min, p.Y.Max = math.Pow(10, math.Floor(math.Log10(low))), math.Pow(10, math.Ceil(math.Log10(high)))
			p.Y.Tick.Marker = decades(p.Y.Min, p.Y.Max)
		}
	}
	return true, drawGrid(grid, file)
}

// drawGrid writes rows of panels to an .svg or .png file.
func drawGrid(grid [][]*plot.Plot, file string) error {
	rows, wide := len(grid), len(grid[0])
	for len(grid[rows-1]) < wide {
		grid[rows-1] = append(grid[rows-1], nil)
	}
	c, err := draw.NewFormattedCanvas(vg.Points(float64(300*wide)), vg.Points(float64(320*rows)), strings.TrimPrefix(filepath.Ext(file), "."))
	if err != nil {
		return err
	}
	c.SetColor(color.White) // between the panels too, on a dark page
	c.Fill(draw.New(c).Rectangle.Path())
	tiles := draw.Tiles{Rows: rows, Cols: wide, PadX: vg.Points(12), PadY: vg.Points(12), PadTop: vg.Points(6), PadBottom: vg.Points(4), PadLeft: vg.Points(4), PadRight: vg.Points(12)}
	for i, row := range plot.Align(grid, tiles, draw.New(c)) {
		for j, at := range row {
			if grid[i][j] != nil {
				grid[i][j].Draw(at)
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

// decades marks the powers of ten.
func decades(low, high float64) (ticks plot.ConstantTicks) {
	for y := low; y <= high*1.01; y *= 10 {
		ticks = append(ticks, plot.Tick{Value: y, Label: microText(y)})
	}
	return ticks
}

// newPanel returns an empty plot over sizes, with logarithmic axes.
func newPanel(title, yLabel string) *plot.Plot {
	p := plot.New()
	p.Title.Text, p.X.Label.Text, p.Y.Label.Text = title, "bytes", yLabel
	p.Title.TextStyle.Font.Size, p.Title.Padding = vg.Points(11), vg.Points(6)
	p.X.Scale, p.Y.Scale = plot.LogScale{}, plot.LogScale{}
	p.Legend.Top, p.Legend.Left = true, true
	p.Legend.TextStyle.Font.Size = vg.Points(8)
	p.Legend.Padding = vg.Points(1)
	lines := plotter.NewGrid()
	lines.Horizontal.Color, lines.Vertical.Color = color.Gray{225}, color.Gray{225}
	p.Add(lines)
	return p
}

// panel draws a line for each library, of the form that all of them have, and the machine's limits.
func (x *record) panel(c Case) (p *plot.Plot, low, high float64, err error) {
	p = newPanel(fmt.Sprintf("%s, %d ranks, %s", c.Op, c.Ranks, c.Link), "median time")
	if c.Op == opAllReduce {
		p.Title.Text += ", in place"
	}
	low = math.Inf(1)
	var sizes []int64
	for _, s := range x.Rows {
		if s.plotted(c.Op) {
			sizes = appendNew(sizes, s.Bytes)
		}
	}
	slices.Sort(sizes)
	c.DType, c.InPlace = "f32", inPlaceOf(c.Op)
	for _, curve := range x.curves(c.Link) {
		var pts plotter.XYs
		for _, c.Bytes = range sizes {
			if y := curve.micros(c); y > 0 {
				pts = append(pts, plotter.XY{X: float64(c.Bytes), Y: y})
				low, high = min(low, y), max(high, y)
			}
		}
		if len(pts) == 0 {
			continue
		}
		line, err := plotter.NewLine(pts)
		if err != nil {
			return nil, 0, 0, err
		}
		line.LineStyle = curve.style
		p.Add(line)
		p.Legend.Add(curve.name, line)
	}
	markSizes(p, sizes)
	return p, low, high, nil
}

// markSizes labels the x axis with these sizes.
func markSizes(p *plot.Plot, sizes []int64) {
	var xs plot.ConstantTicks
	for _, n := range sizes {
		xs = append(xs, plot.Tick{Value: float64(n), Label: strings.NewReplacer(" ", "", "iB", "", "B", "").Replace(bytesize.Text(n))})
	}
	p.X.Tick.Marker, p.X.Tick.Label.Font.Size = xs, vg.Points(8)
}

func (s Speed) plotted(op string) bool {
	return s.Op == op && s.DType == "f32" && s.InPlace == inPlaceOf(op) && s.Bytes > 0 && s.P50 > 0
}

type curve struct {
	name   string
	style  draw.LineStyle
	micros func(Case) float64 // 0: not measured
}

func (x *record) curves(link string) (all []curve) {
	for _, who := range x.Args.Who {
		all = append(all, curve{peerText(who), draw.LineStyle{Color: peerColors[who], Width: 1.4}, func(c Case) float64 {
			if i := slices.IndexFunc(x.Rows, func(s Speed) bool { return s.Who == who && s.Case == c }); i >= 0 {
				return x.Rows[i].P50
			}
			return 0
		}})
	}
	limit := func(name string, f func(Case) float64, dashes ...vg.Length) {
		all = append(all, curve{name, draw.LineStyle{Color: color.Black, Width: 0.8, Dashes: dashes}, f})
	}
	limit("memcpy on all ranks at once", func(c Case) float64 { return micros(x.Rows.memcpy(c)) }, 4, 3)
	if k := x.Costs; link == "tcp" {
		limit("plain socket, send and receive", func(c Case) float64 { return (k.Latency + k.Message + k.Byte*float64(c.Bytes)) / 1e3 }, 1, 2)
	} else {
		limit("cache line, core to core", func(Case) float64 { return k.Hop / 1e3 }, 1, 2)
	}
	return all
}

// inPlaceOf is the form of an operation that all libraries have: torch reduces in place only.
func inPlaceOf(op string) bool { return op == opAllReduce || op == opBroadcast }
