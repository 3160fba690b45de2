package replay

import (
	"fmt"
	"math"
	"slices"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/vg/draw"

	"github.com/serry-project/serry/cmd/serry/internal/sim/chart"
)

// Plot draws the study into a file whose name has passed chart.Check.
func (s *Study) Plot(file string) error {
	var panels []*plot.Plot
	if r := s.Policies; len(r) > 0 {
		panels = append(panels,
			distribution("TTFT", "seconds", r, func(r *Result) []float64 { return r.TTFT.sorted }, 1),
			distribution("TBT", "milliseconds", r, func(r *Result) []float64 { return r.TBT.sorted }, 1000),
			bars("Cache hit rate", "% of blocks", r, func(r *Result) float64 { return 100 * r.HitRate }),
			bars("Rejections", "requests", r, func(r *Result) float64 { return float64(r.RejectedTTFT + r.RejectedTBT) }))
	}
	if len(s.Speeds) > 0 {
		panels = append(panels, bars("Highest replay speed", "times the recorded speed", s.Speeds, func(r *Result) float64 { return r.Speed }))
	}
	if b := s.BestSplit; b != nil {
		var points plotter.XYs
		var ticks plot.ConstantTicks
		for i, r := range s.Splits {
			points = append(points, plotter.XY{X: float64(r.Prefillers), Y: 100 * r.Effective})
			if i%(1+len(s.Splits)/16) == 0 {
				ticks = append(ticks, plot.Tick{Value: float64(r.Prefillers), Label: fmt.Sprint(r.Prefillers)})
			}
		}
		panels = append(panels, curve(fmt.Sprintf("Split: best at %d + %d", b.Prefillers, b.Decoders),
			fmt.Sprintf("prefill instances, of %d", b.Prefillers+b.Decoders), "% of requests within objectives", points))
		panels[len(panels)-1].X.Tick.Marker = ticks
	}
	if len(s.Cache) > 0 {
		var points plotter.XYs
		for _, p := range s.Cache {
			points = append(points, plotter.XY{X: float64(p.Tokens), Y: 100 * p.Rate})
		}
		p := curve("Hit rate of one LRU cache", "capacity in tokens", "% of blocks", points)
		p.X.Scale, p.X.Tick.Marker = plot.LogScale{}, plot.LogTicks{Prec: -1}
		panels = append(panels, p)
	}
	columns := min(len(panels), 3)
	if len(panels) == 4 {
		columns = 2
	}
	for len(panels)%columns != 0 {
		panels = append(panels, nil)
	}
	return chart.Save(slices.Collect(slices.Chunk(panels, columns)), file)
}

func panel(title, x, y string) *plot.Plot {
	p := plot.New()
	p.Title.Text, p.X.Label.Text, p.Y.Label.Text = title+" (simulated)", x, y
	p.Legend.Top, p.Legend.Left, p.Legend.TextStyle.Font.Size = true, true, 9
	return p
}

// distribution draws each policy's cumulative distribution, up to the 99th percentile.
func distribution(title, unit string, results []Result, sorted func(*Result) []float64, scale float64) *plot.Plot {
	p := panel(title, unit, "% of served requests")
	for i := range results {
		values := sorted(&results[i])
		if len(values) == 0 {
			continue
		}
		line := &plotter.Line{LineStyle: draw.LineStyle{Color: chart.Color(i), Width: 1.4}}
		for percent := range 100 {
			line.XYs = append(line.XYs, plotter.XY{X: scale * values[percent*len(values)/100], Y: float64(percent)})
		}
		p.Add(line)
		p.Legend.Add(string(results[i].Routing), line)
	}
	if p.X.Min > 0 && p.X.Max > 20*p.X.Min {
		p.X.Scale, p.X.Tick.Marker = plot.LogScale{}, plot.LogTicks{Prec: -1}
	}
	p.Y.Min, p.Y.Max = 0, 100
	return p
}

func bars(title, y string, results []Result, value func(*Result) float64) *plot.Plot {
	p, names := panel(title, "", y), make([]string, len(results))
	for i := range results {
		names[i] = string(results[i].Routing)
		p.Add(&plotter.BarChart{Values: plotter.Values{value(&results[i])}, Width: 28, Color: chart.Color(i), XMin: float64(i)})
	}
	p.NominalX(names...)
	p.Y.Tick.Marker = plot.TickerFunc(shortTicks)
	p.X.Min, p.X.Max, p.Y.Min, p.Y.Max = -0.5, float64(len(results))-0.5, 0, math.Max(1, 1.05*p.Y.Max)
	return p
}

// shortTicks are the default ticks without trailing zeros.
func shortTicks(low, high float64) []plot.Tick {
	ticks := plot.DefaultTicks{}.Ticks(low, high)
	for i, t := range ticks {
		if !t.IsMinor() {
			ticks[i].Label = fmt.Sprintf("%.6g", t.Value)
		}
	}
	return ticks
}

func curve(title, x, y string, points plotter.XYs) *plot.Plot {
	p := panel(title, x, y)
	p.Add(&plotter.Line{XYs: points, LineStyle: draw.LineStyle{Color: chart.Color(0), Width: 1.4}},
		&plotter.Scatter{XYs: points, GlyphStyle: draw.GlyphStyle{Color: chart.Color(0), Radius: 2, Shape: draw.CircleGlyph{}}})
	p.Y.Min = 0
	return p
}
