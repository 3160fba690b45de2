package replay

import (
	"fmt"
	"image/color"
	"math"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"

	"github.com/serry-project/serry/cmd/serry/internal/sim/chart"
)

// Plot draws the study into a file whose name has passed chart.Check. trace is the trace's file, or - for stdin.
func (s *Study) Plot(file, trace string) error {
	var panels []*plot.Plot
	if r := s.Policies; len(r) > 0 {
		panels = append(panels,
			distribution("TTFT", "seconds", r, func(r *Result) []float64 { return r.TTFT.sorted }, 1, s.cfg.Policy.TTFT),
			distribution("TBT", "milliseconds", r, func(r *Result) []float64 { return r.TBT.sorted }, 1000, s.cfg.Policy.TBT),
			bars("Within both objectives", "% of all requests", "%.1f", r, func(r *Result) float64 { return 100 * r.Effective }),
			bars("Cache hit rate", "% of blocks", "%.1f", r, func(r *Result) float64 { return 100 * r.HitRate }),
			bars("Rejections", "requests", "%.0f", r, func(r *Result) float64 { return float64(r.RejectedTTFT + r.RejectedTBT) }))
	}
	if len(s.Speeds) > 0 {
		panels = append(panels, bars(fmt.Sprintf("Highest speed with %g%% within objectives", 100*Attainment), "times the recorded speed", "%.2f",
			s.Speeds, func(r *Result) float64 { return r.Speed }))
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
		p.X.Scale, p.X.Tick.Marker = plot.LogScale{}, plot.TickerFunc(logTicks)
		panels = append(panels, p)
	}
	columns := min(len(panels), 3)
	if len(panels) == 4 {
		columns = 2
	}
	for len(panels)%columns != 0 {
		panels = append(panels, nil)
	}
	if trace == "-" {
		trace = "standard input"
	}
	heading := fmt.Sprintf("Simulated replay of %.60s: %s", filepath.Base(trace), strings.Replace(s.setting(), " Objectives", "\nObjectives", 1))
	if columns == 1 {
		heading = strings.Replace(heading, ": ", "\n", 1)
	}
	return chart.SaveWithHeading(slices.Collect(slices.Chunk(panels, columns)), heading, file)
}

func panel(title, x, y string) *plot.Plot {
	p := plot.New()
	p.Title.Text, p.X.Label.Text, p.Y.Label.Text = title, x, y
	p.Legend.TextStyle.Font.Size, p.Legend.ThumbnailWidth, p.Legend.Padding = 9, 26, 1
	p.Y.Tick.Marker = plot.TickerFunc(roundTicks)
	return p
}

// distribution draws each policy's cumulative distribution, up to the 99th percentile, and the objective unless it is 0.
func distribution(title, unit string, results []Result, sorted func(*Result) []float64, scale, objective float64) *plot.Plot {
	p := panel(title, unit, "% of served requests")
	for i := range results {
		values := sorted(&results[i])
		if len(values) == 0 {
			continue
		}
		// Policies often have the same curve. The first is wide and the others are dashed, so that none hides another.
		line := &plotter.Line{LineStyle: draw.LineStyle{Color: chart.Color(i), Width: 2.6}}
		if i > 0 {
			line.Width, line.Dashes = 1.4, []vg.Length{vg.Length(1 + 1.5*float64(i)), 2.5}
		}
		for percent := range 100 {
			line.XYs = append(line.XYs, plotter.XY{X: scale * values[percent*len(values)/100], Y: float64(percent)})
		}
		p.Add(line)
		p.Legend.Add(string(results[i].Routing), line)
	}
	if x := scale * objective; x > 0 {
		line := &plotter.Line{XYs: plotter.XYs{{X: x}, {X: x, Y: 100}}, LineStyle: draw.LineStyle{Color: color.Black, Width: 1}}
		p.Add(line)
		p.Legend.Add("objective", line)
	}
	// The legend gets the right quarter to itself.
	if p.X.Min > 0 && p.X.Max > 20*p.X.Min {
		p.X.Scale, p.X.Tick.Marker = plot.LogScale{}, plot.TickerFunc(logTicks)
		p.X.Max *= math.Pow(p.X.Max/p.X.Min, 0.36)
	} else {
		p.X.Min, p.X.Max, p.X.Tick.Marker = 0, 1.36*max(p.X.Max, 1e-3), plot.TickerFunc(roundTicks)
	}
	p.Y.Min, p.Y.Max = 0, 100
	return p
}

// bars draws a bar for each policy, with its value above it in the given format.
func bars(title, y, format string, results []Result, value func(*Result) float64) *plot.Plot {
	p, names := panel(title, "", y), make([]string, len(results))
	labels, style := &plotter.Labels{Offset: vg.Point{Y: 3}}, p.Y.Tick.Label
	style.XAlign, style.YAlign = draw.XCenter, draw.YBottom
	for i := range results {
		names[i] = string(results[i].Routing)
		v := value(&results[i])
		p.Add(&plotter.BarChart{Values: plotter.Values{v}, Width: 28, Color: chart.Color(i), XMin: float64(i)})
		labels.XYs = append(labels.XYs, plotter.XY{X: float64(i), Y: v})
		labels.Labels, labels.TextStyle = append(labels.Labels, fmt.Sprintf(format, v)), append(labels.TextStyle, style)
	}
	p.Add(labels)
	p.NominalX(names...)
	p.X.Min, p.X.Max, p.Y.Min, p.Y.Max = -0.5, float64(len(results))-0.5, 0, math.Max(1, 1.05*p.Y.Max)
	return p
}

// roundTicks labels the multiples of 1, 2 or 5 times a power of ten, of which there are at least four.
func roundTicks(low, high float64) (ticks []plot.Tick) {
	step := math.Pow(10, math.Floor(math.Log10((high-low)/4)))
	for _, factor := range []float64{5, 2, 1} {
		if (high-low)/(step*factor) >= 4 {
			step *= factor
			break
		}
	}
	for i := math.Ceil(low / step); i*step <= high; i++ {
		ticks = append(ticks, plot.Tick{Value: i * step, Label: shortNumber(i * step)})
	}
	return ticks
}

func logTicks(low, high float64) []plot.Tick {
	ticks := plot.LogTicks{}.Ticks(low, high)
	for i, t := range ticks {
		if !t.IsMinor() {
			ticks[i].Label = shortNumber(t.Value)
		}
	}
	return ticks
}

// shortNumber writes large numbers as the flags take them, such as 100k and 3M.
func shortNumber(x float64) string {
	suffix := ""
	if x >= 1e6 {
		x, suffix = x/1e6, "M"
	} else if x >= 1e4 {
		x, suffix = x/1e3, "k"
	}
	return strconv.FormatFloat(x, 'g', 6, 64) + suffix
}

func curve(title, x, y string, points plotter.XYs) *plot.Plot {
	p := panel(title, x, y)
	p.Add(&plotter.Line{XYs: points, LineStyle: draw.LineStyle{Color: chart.Color(0), Width: 1.4}},
		&plotter.Scatter{XYs: points, GlyphStyle: draw.GlyphStyle{Color: chart.Color(0), Radius: 2, Shape: draw.CircleGlyph{}}})
	p.Y.Min, p.Y.Max = 0, max(p.Y.Max, 1)
	return p
}
