package bench

import (
	"cmp"
	"slices"
	"time"
)

// The bars: serry's time, called from Go or C, by that of the best peer for the same operation, size and number of ranks. They are
// for a machine with 2 cores.

// bar is one of them.
type bar struct {
	most float64
	of   []string // the peers of which the best one counts
	who  string   // for whom it is; "": all
}

// sharedBars are those for shared memory, by the number of ranks: up to 1 KiB, 16 to 256 KiB, 1 MiB, and 16 MiB for operations that
// reduce and for others.
var sharedBars = map[int]struct{ small, middle, large, reducing, copying float64 }{
	2: {4, 1.2, 1, 0.9, 1},
	4: {1, 1, 0.8, 0.75, 1},
	8: {0.8, 1, 0.8, 0.75, 1},
}

// mostBF16 is for an all_reduce of bf16, by serry's own time for as many f32.
const mostBF16 = 0.6

// ofF32 stands in place of a peer there.
const ofF32 = "f32"

// barsOf a case; there are sizes for which nothing is asked.
func barsOf(c Case) []bar {
	if c.Op == opMemcpy || c.Link == "rdma" {
		return nil
	}
	if c.DType == "bf16" {
		return []bar{{mostBF16, []string{ofF32}, ""}}
	}
	if c.Link == "tcp" {
		switch {
		case c.Op == opSend && c.Bytes == messageBytes: // at least so much of the bandwidth
			return []bar{{1 / 0.85, sockets, teamGo}, {1 / 0.85, sockets, peerC}, {1 / 0.95, sockets, peerNoCRC}}
		case c.Ranks == 2 && c.Op == opAllReduce && c.Bytes == 8:
			return []bar{{1.3, []string{peerOpenMPI}, ""}}
		case (c.Ranks == 2 || c.Ranks == mostOverTCP) && c.Bytes == 16<<20:
			mpi := []string{peerOpenMPI}
			return []bar{{1, mpi, teamGo}, {1, mpi, peerC}, {0.85, mpi, peerNoCRC}, {0.6, []string{peerGloo}, ""}}
		}
		return nil
	}
	b, ok := sharedBars[c.Ranks]
	most := 0.0
	switch {
	case c.Bytes <= 1<<10:
		most = b.small
	case 16<<10 <= c.Bytes && c.Bytes <= 256<<10:
		most = b.middle
	case c.Bytes == 1<<20:
		most = b.large
	case c.Bytes == 16<<20 && c.reduces():
		most = b.reducing
	case c.Bytes == 16<<20 && ok:
		return []bar{{b.copying, mpis, teamGo}, {b.copying, mpis, peerC}, {0.8, mpis, peerAlloc}}
	}
	if !ok || most == 0 {
		return nil
	}
	return []bar{{most, mpis, ""}}
}

// halved is the same with as many bf16 as there are f32, and asF32 the way back.
func (c Case) halved() Case {
	c.DType, c.Bytes = "bf16", c.Bytes/2
	return c
}

func (c Case) asF32() Case {
	c.DType, c.Bytes = "f32", 2*c.Bytes
	return c
}

func (c Case) reduces() bool { return c.Op == opAllReduce || c.Op == opReduceScatter }

// Ratio is serry's time by a peer's. The rounds are compared one by one: Ratio is the median, Low and High say how far they are
// apart. It is that of the peer with the highest one, so the best of them.
type Ratio struct {
	Case
	Who    string  `json:"who"`
	Of     string  `json:"of"`
	P50    float64 `json:"p50"` // of the medians
	Low    float64 `json:"low"`
	High   float64 `json:"high"`
	Mean   float64 `json:"mean"`     // of the means, by the peer with the best of those
	InARow float64 `json:"in_a_row"` // of calls without barriers, by the best peer at that; nothing is asked of it
	Most   float64 `json:"most"`     // what is asked
	Met    bool    `json:"met"`      // by P50 and by Mean
}

// ratio compares two, round by round.
func ratio(a, b []round) (r Ratio) {
	var p50, means []float64
	for i := range min(len(a), len(b)) {
		by := func(f func([]time.Duration) time.Duration) float64 {
			return float64(f(a[i].apart)) / float64(f(b[i].apart))
		}
		p50 = append(p50, by(func(ds []time.Duration) time.Duration { return quantile(ds, 0.5) }))
		means = append(means, by(mean))
		if b[i].inARow > 0 {
			r.InARow = float64(a[i].inARow) / float64(b[i].inARow)
		}
	}
	return Ratio{P50: median(p50), Low: slices.Min(p50), High: slices.Max(p50), Mean: median(means), InARow: r.InARow}
}

func median(x []float64) float64 {
	slices.Sort(x)
	return (x[(len(x)-1)/2] + x[len(x)/2]) / 2
}

// measured is what one team did in one case.
type measured struct {
	who    string
	c      Case
	rounds []round
}

// comparison is all that was measured.
type comparison struct {
	who []string
	all []measured
}

func (x *comparison) add(who string, c Case, rounds []round) {
	x.all = append(x.all, measured{who, c, rounds})
}

func (x *comparison) find(who string, c Case) []round {
	for _, m := range x.all {
		if m.who == who && m.c == c {
			return m.rounds
		}
	}
	return nil
}

// memcpy is the least time in which all ranks at once copy as much as the case has; 0: nobody has measured it.
func (rows speeds) memcpy(c Case) (least time.Duration) {
	c.Op, c.InPlace = opMemcpy, false
	for _, s := range rows {
		if d := time.Duration(s.InARow * 1e3); s.Case == c && (least == 0 || d < least) {
			least = d
		}
	}
	return least
}

// ratios holds serry against every bar.
func (x *comparison) ratios() (rs []Ratio) {
	for _, m := range x.all {
		if !slices.Contains(ours, m.who) {
			continue
		}
		for _, b := range barsOf(m.c) {
			if b.who != "" && b.who != m.who {
				continue
			}
			var worst Ratio
			var worstMean, worstInARow float64
			for _, of := range b.of {
				theirs := x.find(of, m.c)
				if of == ofF32 {
					theirs = x.find(m.who, m.c.asF32())
				}
				if inPlace := m.c; theirs == nil && of == peerGloo { // torch has all_reduce in place only
					inPlace.InPlace = true
					theirs = x.find(of, inPlace)
				}
				if theirs != nil {
					r := ratio(m.rounds, theirs)
					if worstMean, worstInARow = max(worstMean, r.Mean), max(worstInARow, r.InARow); worst.Of == "" || r.P50 > worst.P50 {
						worst, worst.Of = r, of
					}
				}
			}
			if worst.Of != "" {
				worst.Case, worst.Who, worst.Most = m.c, m.who, b.most
				worst.Mean, worst.InARow = worstMean, worstInARow
				worst.Met = worst.P50 <= b.most && worst.Mean <= b.most
				rs = append(rs, worst)
			}
		}
	}
	slices.SortStableFunc(rs, func(a, b Ratio) int {
		return cmp.Or(cmp.Compare(a.Link, b.Link), cmp.Compare(a.Ranks, b.Ranks))
	})
	return rs
}
