package bench

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"time"
)

// stepTimes holds the times between two tokens of a stream without failures, keyed by the number of rows in the step.
type stepTimes map[int][]time.Duration

func (s stepTimes) add(streams [][]streamedToken) {
	for _, tokens := range streams {
		for i := 1; i < len(tokens); i++ {
			if rows := tokens[i].step.rows; rows > 0 {
				s[rows] = append(s[rows], tokens[i].arrived.Sub(tokens[i-1].arrived))
			}
		}
	}
}

// of returns the median time of a step. It interpolates between measured sizes, and takes the nearest one outside them.
func (s stepTimes) of(rows int) time.Duration {
	sizes := slices.Sorted(maps.Keys(s))
	i, found := slices.BinarySearch(sizes, rows)
	if found || i == 0 || i == len(sizes) {
		return middle(s[sizes[min(i, len(sizes)-1)]])
	}
	low, high := middle(s[sizes[i-1]]), middle(s[sizes[i]])
	return low + (high-low)*time.Duration(rows-sizes[i-1])/time.Duration(sizes[i]-sizes[i-1])
}

// streamPause is the time between two tokens of a stream, along with the normal time of a step with as many rows.
type streamPause struct {
	Pause  time.Duration `json:"pause_ns"`
	Rows   int           `json:"rows"`
	Normal time.Duration `json:"normal_step_ns"`
}

func (p *streamPause) excess() time.Duration { return p.Pause - p.Normal }

// worsePause returns the pause that exceeds its normal step by more; a may be nil.
func worsePause(a, b *streamPause) *streamPause {
	if a == nil || b.excess() > a.excess() {
		return b
	}
	return a
}

// servingKill is what clients saw of one kill. A pause is nil if no stream of another rank was open.
type servingKill struct {
	Rank           int           `json:"rank"`
	AtKill         *streamPause  `json:"at_kill"`         // the worst pause up to the first step without the dead rank
	DuringTakeover *streamPause  `json:"during_takeover"` // the worst pause after that, up to the end of the takeover
	TakenOver      int           `json:"streams_taken_over"`
	Takeover       time.Duration `json:"takeover_ns"`
	Tokens         int           `json:"tokens"`
	Differing      int           `json:"differing_tokens"` // the tokens whose ID or logits differ from the run without kills
}

// analyzeKill compares the streams of a run in which rank was killed with the equally long ones of a run without kills.
func analyzeKill(streams, reference [][]streamedToken, normal stepTimes, rank int, killed time.Time) servingKill {
	k := servingKill{Rank: rank}
	var others [][]streamedToken // the other ranks' streams, each from its last token before the kill
	for i, tokens := range streams {
		for j, t := range tokens {
			k.Tokens++
			if t.ID != reference[i][j].ID || t.Hash != reference[i][j].Hash {
				k.Differing++
			}
		}
		next := slices.IndexFunc(tokens, func(t streamedToken) bool { return t.arrived.After(killed) })
		if next < 1 {
			continue // it was not decoding at the kill
		}
		tokens = tokens[next-1:]
		if tokens[0].Rank != rank {
			others = append(others, tokens)
		} else if j := slices.IndexFunc(tokens, func(t streamedToken) bool { return t.Rank != rank }); j >= 0 {
			k.TakenOver++
			k.Takeover = max(k.Takeover, tokens[j].arrived.Sub(killed))
		}
	}
	for _, tokens := range others {
		for j := 1; j < len(tokens); j++ {
			previous, t := tokens[j-1], tokens[j]
			p := &streamPause{t.arrived.Sub(previous.arrived), t.step.rows, normal.of(t.step.rows)}
			if previous.step.epoch <= tokens[0].step.epoch {
				k.AtKill = worsePause(k.AtKill, p)
			} else if t.arrived.Add(-p.Pause / 2).Before(killed.Add(k.Takeover)) { // the middle of the step lies in the takeover
				k.DuringTakeover = worsePause(k.DuringTakeover, p)
			}
		}
	}
	return k
}

// killReport is the result of all kills in the model server.
type killReport struct {
	Workers int           `json:"workers"`
	Streams int           `json:"streams"`
	Kills   []servingKill `json:"kills"`
}

// pauses returns the pauses at the kills, and those during the takeovers.
func (r *killReport) pauses() (atKill, duringTakeover []*streamPause) {
	for _, k := range r.Kills {
		if k.AtKill != nil {
			atKill = append(atKill, k.AtKill)
		}
		if k.DuringTakeover != nil {
			duringTakeover = append(duringTakeover, k.DuringTakeover)
		}
	}
	return atKill, duringTakeover
}

func mapPauses(pauses []*streamPause, value func(*streamPause) time.Duration) (values []time.Duration) {
	for _, p := range pauses {
		values = append(values, value(p))
	}
	return values
}

// judge adds the pauses and any violation to a result.
func (r *killReport) judge(res *Result) {
	tokens, differing := 0, 0
	for i, k := range r.Kills {
		tokens, differing = tokens+k.Tokens, differing+k.Differing
		if k.Differing > 0 {
			res.violate("kill %d, of rank %d: %d of %d tokens or their logits differ from the run without kills", i+1, k.Rank, k.Differing, k.Tokens)
		}
	}
	res.note("%d of %d tokens differ from the run without kills, in their id or the bits of their logits", differing, tokens)
	if atKill, _ := r.pauses(); len(atKill) > 0 {
		excess := mapPauses(atKill, (*streamPause).excess)
		res.figure("median pause beyond a normal step", max(0, middle(excess)))
		res.figure("longest pause beyond a normal step", max(0, slices.Max(excess)))
	}
}

func (r *killReport) print(w io.Writer) {
	t := newSheet(fmt.Sprintf("kills with %d workers and %d streams", r.Workers, r.Streams), "count", "median", "max")
	row := func(name string, values []time.Duration) {
		if len(values) > 0 {
			t.add("%s\t%d\t%.0f ms\t%.0f ms", name, len(values), middle(values).Seconds()*1e3, slices.Max(values).Seconds()*1e3)
		}
	}
	pauseRows := func(name string, pauses []*streamPause) {
		row(name, mapPauses(pauses, func(p *streamPause) time.Duration { return p.Pause }))
		row("  normal step of as many rows", mapPauses(pauses, func(p *streamPause) time.Duration { return p.Normal }))
		row("  difference", mapPauses(pauses, (*streamPause).excess))
	}
	atKill, duringTakeover := r.pauses()
	pauseRows("pause of other ranks' streams at the kill", atKill)
	pauseRows("their slowest step during the takeover", duringTakeover)
	var takeovers []time.Duration
	for _, k := range r.Kills {
		if k.TakenOver > 0 {
			takeovers = append(takeovers, k.Takeover)
		}
	}
	row("takeover of the dead rank's streams", takeovers)
	t.print(w)
}
