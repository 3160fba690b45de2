package pace

import (
	"cmp"
	"slices"

	"github.com/serry-project/serry/ep/internal/tally"
	"github.com/serry-project/serry/ep/route"
)

// maxPasses limits the search. Each pass lets rows spread by one more rank.
const maxPasses = 32

// Shares returns route.Placement.Shares for p, or nil if no rank is slow. speeds has 0 for a lost rank, and
// loads the recent rows of each expert. The present shares of p stay, unless new ones are clearly better.
func Shares(p *route.Placement, speeds []int, loads []int64) [][]int {
	if !slices.ContainsFunc(speeds, isSlow) {
		return nil
	}
	usual := *p
	usual.Shares = nil
	d, moved := divide(&usual, speeds, loads), make([][]int, p.Experts)
	order := make([]int, p.Experts)
	for e := range order {
		order[e] = e
	}
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(d.loads[b], d.loads[a]) })
	for pass, improved := 0, true; improved && pass < maxPasses; pass++ {
		improved = false
		for _, e := range order {
			for n := 0; n <= d.sources/8 && d.move(e); n++ {
				moved[e], improved = d.shares[e], true
			}
		}
	}
	if p.Shares != nil && divide(p, speeds, loads).longest() <= d.longest()*115/100 {
		return p.Shares
	}
	return moved
}

func isSlow(speed int) bool { return 0 < speed && speed < Full }

// division says how many sources send their rows to each replica. It assumes that all have equally many.
type division struct {
	p       *route.Placement
	speeds  []int
	sources int
	loads   []int64 // by expert
	shares  [][]int // like p.Replicas
	rows    []int64 // by rank
}

func divide(p *route.Placement, speeds []int, loads []int64) *division {
	var active route.Ranks
	for rank, speed := range speeds {
		if speed > 0 {
			active.Add(rank)
		}
	}
	sources, most := tally.New(active, p.Ranks, p.Hosts), max(slices.Max(loads), 1)
	rule := tally.Rule{Spread: p.Spread, PrimaryOnly: p.PrimaryOnly, PreferHosts: p.Hosts != nil}
	d := &division{p: p, speeds: speeds, sources: sources.Len(), rows: make([]int64, p.Ranks)}
	for e, holders := range p.Replicas {
		load, shares := 1+max(loads[e], 0)<<16/most, []int(nil)
		if p.Shares != nil {
			shares = p.Shares[e]
		}
		shares, _ = sources.Count(e, holders, rule, shares)
		for i, rank := range holders {
			d.rows[rank] += load * int64(shares[i])
		}
		d.loads, d.shares = append(d.loads, load), append(d.shares, shares)
	}
	return d
}

// time returns how long a rank would take with more rows. A slow rank's time varies more from step to step,
// so it is planned to finish a little early.
func (d *division) time(rank int, more int64) int64 {
	t := (d.rows[rank] + more) * Full / int64(max(d.speeds[rank], 1))
	if isSlow(d.speeds[rank]) {
		t += t / 8
	}
	return t
}

func (d *division) longest() (t int64) {
	for rank := range d.rows {
		t = max(t, d.time(rank, 0))
	}
	return t
}

// move gives one source's rows of an expert to the replica that would finish first, and reports whether that
// helped. With PrimaryOnly, all sources move together.
func (d *division) move(e int) bool {
	holders, shares, sources := d.p.Replicas[e], d.shares[e], 1
	if d.p.PrimaryOnly {
		sources = d.sources
	}
	rows, from, to := d.loads[e]*int64(sources), -1, -1
	for i, rank := range holders {
		if shares[i] > 0 && (from < 0 || d.time(rank, 0) > d.time(holders[from], 0)) {
			from = i
		}
		if d.speeds[rank] > 0 && (to < 0 || d.time(rank, rows) < d.time(holders[to], rows)) {
			to = i
		}
	}
	if from < 0 || d.time(holders[to], rows) >= d.time(holders[from], 0) {
		return false
	}
	if d.rows[holders[from]] == rows { // it keeps its last rows, which show when it has recovered
		return false
	}
	shares[from] -= sources
	shares[to] += sources
	d.rows[holders[from]] -= rows
	d.rows[holders[to]] += rows
	return true
}
