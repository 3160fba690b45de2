package bench

import (
	"fmt"
	"image/color"
)

var peerColors = map[string]color.Color{
	teamGo: color.RGBA{192, 44, 52, 255}, peerC: color.RGBA{232, 120, 60, 255}, peerAlloc: color.RGBA{110, 20, 60, 255}, peerPython: color.RGBA{226, 160, 170, 255},
	peerGloo: color.RGBA{120, 120, 120, 255}, peerOpenMPI: color.RGBA{44, 102, 176, 255}, peerOpenMPICopy: color.RGBA{120, 170, 220, 255},
	peerMPICH: color.RGBA{32, 132, 76, 255},
}

var opColors = map[string]color.Color{
	opAllReduce: color.RGBA{192, 44, 52, 255}, opAllGather: color.RGBA{44, 102, 176, 255}, opReduceScatter: color.RGBA{32, 132, 76, 255},
	opBroadcast: color.RGBA{232, 150, 40, 255}, opAllToAll: color.RGBA{130, 80, 170, 255},
}

// plot draws the time of an operation by size: a panel for each number of ranks and kind of link, with a line for each library
// and for the machine's limits. It uses the form of the operation that all libraries have.
func (x *record) plot(op, file string) (drawn bool, err error) {
	ch := chart{label: "median time", steps: []float64{1}, tick: microText}
	var setups []Case // the cases of the panels, with Bytes set to 0
	for _, s := range x.Rows {
		if c := s.Case; c.Op == op && c.DType == "f32" && c.InPlace == inPlaceOf(op) && c.Bytes > 0 && s.P50 > 0 {
			ch.sizes, setups = appendNew(ch.sizes, c.Bytes), appendNew(setups, c.sized(0))
		}
	}
	for i, c := range setups {
		p := panel{title: op + ", " + setupText(c) + optional(op == opAllReduce, ", in place"), legend: i == 0 || setups[i-1].Link != c.Link}
		for _, who := range x.Args.Who {
			p.curves = append(p.curves, curve{peerText(who), solid(peerColors[who]), func(n int64) float64 { return x.Rows.find(who, c.sized(n)).P50 }})
		}
		k := x.Costs
		link := curve{"cache line, core to core", dashed(1, 2), func(int64) float64 { return k.Hop / 1e3 }}
		if c.Link == "tcp" {
			link.name, link.at = "plain socket, send and receive", func(n int64) float64 { return (k.Latency + k.Message + k.Byte*float64(n)) / 1e3 }
		}
		p.curves = append(p.curves, curve{"memcpy on all ranks at once", dashed(4, 3), func(n int64) float64 { return micros(x.Rows.memcpy(c.sized(n))) }}, link)
		ch.panels = append(ch.panels, p)
	}
	return ch.draw(file)
}

// plotRatios draws serry's time from Go relative to the fastest MPI: a panel for each number of ranks and kind of link, and a
// line for each operation.
func (x *record) plotRatios(file string) (drawn bool, err error) {
	ch := chart{label: "serry's time / fastest MPI's", steps: []float64{1, 2, 5}, tick: func(y float64) string { return fmt.Sprintf("%.3g", y) }}
	_, setups := x.Rows.overviewAxes()
	for _, setup := range setups {
		p, compared := panel{title: setupText(setup), legend: len(ch.panels) == 0}, false
		for _, op := range collectiveOps {
			c := Case{Op: op, DType: "f32", Ranks: setup.Ranks, Link: setup.Link, InPlace: inPlaceOf(op)}
			relative := func(n int64) float64 { return x.Rows.relative(c.sized(n), teamGo, mpis) }
			p.curves = append(p.curves, curve{op, solid(opColors[op]), relative})
			for _, s := range x.Rows {
				if s.Who == teamGo && s.sized(0) == c && s.Bytes > 0 && relative(s.Bytes) > 0 {
					ch.sizes, compared = appendNew(ch.sizes, s.Bytes), true
				}
			}
		}
		if compared {
			p.curves = append(p.curves, curve{"", dashed(4, 3), func(int64) float64 { return 1 }})
			ch.panels = append(ch.panels, p)
		}
	}
	return ch.draw(file)
}

func (c Case) sized(bytes int64) Case {
	c.Bytes = bytes
	return c
}

// inPlaceOf reports whether an operation is compared in place. That is the form that all libraries have, since torch reduces only in place.
func inPlaceOf(op string) bool { return op == opAllReduce || op == opBroadcast }
