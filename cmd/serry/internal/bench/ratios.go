package bench

import (
	"cmp"
	"slices"
	"time"
)

// ofF32 names the baseline of a bf16 case: serry's own time for as many f32 elements.
const ofF32 = "f32"

// baselines returns the groups of peers with which a case is compared. Each gives one ratio, to its fastest member.
func baselines(c Case) [][]string {
	switch {
	case c.Op == opMemcpy:
		return nil
	case c.DType == "bf16":
		return [][]string{{ofF32}}
	case c.Op == opSend:
		return [][]string{sockets}
	case c.Link == "tcp" && c.Bytes >= uncheckedBytes:
		return [][]string{mpis, {peerGloo}}
	}
	return [][]string{mpis}
}

// halved returns the bf16 case with as many elements as the f32 case c. asF32 is its inverse.
func (c Case) halved() Case {
	c.DType, c.Bytes = "bf16", c.Bytes/2
	return c
}

func (c Case) asF32() Case {
	c.DType, c.Bytes = "f32", 2*c.Bytes
	return c
}

// Ratio is serry's time divided by a peer's. A ratio is computed for each round, and P50, Low and High are the median and the range of
// those. Of is the fastest peer of its group, which gives the highest ratio.
type Ratio struct {
	Case
	Who    string  `json:"who"`
	Of     string  `json:"of"`
	P50    float64 `json:"p50"` // compares the median times
	Low    float64 `json:"low"`
	High   float64 `json:"high"`
	Mean   float64 `json:"mean"`     // compares the mean times, with the peer that has the best mean
	InARow float64 `json:"in_a_row"` // compares back-to-back calls, with the peer that is best at those
}

// ratio divides the times of a by those of b, round by round.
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

// measured holds one team's times in one case.
type measured struct {
	who    string
	c      Case
	rounds []round
}

// comparison holds the times of all teams in all cases.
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

// memcpy returns the shortest measured time in which all ranks at once copy the case's bytes, or 0 if that was not measured.
func (rows speeds) memcpy(c Case) (least time.Duration) {
	c.Op, c.InPlace = opMemcpy, false
	for _, s := range rows {
		if d := time.Duration(s.InARow * 1e3); s.Case == c && (least == 0 || d < least) {
			least = d
		}
	}
	return least
}

// ratios compares each of serry's times with its baselines.
func (x *comparison) ratios() (rs []Ratio) {
	for _, m := range x.all {
		if !slices.Contains(ours, m.who) {
			continue
		}
		for _, group := range baselines(m.c) {
			var worst Ratio
			var worstMean, worstInARow float64
			for _, of := range group {
				theirs := x.find(of, m.c)
				if of == ofF32 {
					theirs = x.find(m.who, m.c.asF32())
				}
				if inPlace := m.c; theirs == nil && of == peerGloo { // torch has only an in-place all_reduce
					inPlace.InPlace = true
					theirs = x.find(of, inPlace)
				}
				if theirs != nil {
					r := ratio(m.rounds, theirs)
					worstMean, worstInARow = max(worstMean, r.Mean), max(worstInARow, r.InARow)
					if worst.Of == "" || r.P50 > worst.P50 {
						worst, worst.Of = r, of
					}
				}
			}
			if worst.Of != "" {
				worst.Case, worst.Who = m.c, m.who
				worst.Mean, worst.InARow = worstMean, worstInARow
				rs = append(rs, worst)
			}
		}
	}
	slices.SortStableFunc(rs, func(a, b Ratio) int {
		return cmp.Or(cmp.Compare(a.Link, b.Link), cmp.Compare(a.Ranks, b.Ranks))
	})
	return rs
}
