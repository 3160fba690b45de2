package status

import (
	"fmt"
	"slices"
	"strings"

	"github.com/serry-project/serry/internal/base/slots"
)

// Work is what a rank's experts have typically done in the recent time.
type Work struct {
	Share         float64 `json:"compute_share"` // of its time, from 0 to 1
	RowsPerSecond float64 `json:"rows_per_second"`
	Busiest       int     `json:"busiest_expert"` // the expert that usually has the most rows, or -1
	// OneSource says that one rank usually sends most rows, and that no expert stands out.
	OneSource bool `json:"one_source,omitempty"`
	// Speed is in percent of the other ranks' speed, while rows are routed around the rank. Otherwise it is 0.
	Speed int `json:"reduced_speed,omitempty"`
}

func (w Work) measured() bool         { return w.RowsPerSecond > 0 && w.Share > 0 }
func (w Work) secondsPerRow() float64 { return w.Share / w.RowsPerSecond }

// Cause is the kind of a Slowdown.
type Cause string

// The causes.
const (
	SlowRank   Cause = "slow_rank"
	HotExpert  Cause = "hot_expert"
	BusySource Cause = "busy_source"
	SlowPort   Cause = "slow_port"
)

// Slowdown is a known cause of slow steps.
type Slowdown struct {
	Cause    Cause  `json:"cause"`
	Ranks    []int  `json:"ranks"`
	Sentence string `json:"sentence"` // names the culprit, with the evidence
}

const (
	slowFactor = 1.5  // how many times as long as the typical rank a slow one takes for a row
	hotFactor  = 1.3  // how many times as many rows a rank with a hot expert gets
	extraShare = 0.15 // how much more of its time either must compute, and make another rank wait
	// mutualShare is the least sum of two ranks' shares of waiting that shows that they wait at the same time.
	mutualShare = 1.15
)

// Slowdowns finds the slow ranks, hot experts, busy sources and slow ports among the members of a world.
func Slowdowns(members []*Rank) []Slowdown {
	return append(slowExperts(members), slowPorts(members)...)
}

// typical returns the lower median of a figure over the ranks that compute experts, or 0.
func typical(members []*Rank, figure func(Work) float64) float64 {
	var all []float64
	for _, r := range members {
		if r.Work.measured() {
			all = append(all, figure(r.Work))
		}
	}
	if len(all) == 0 {
		return 0
	}
	slices.Sort(all)
	return all[(len(all)-1)/2]
}

// longestWait returns the largest share of its time that one of the waiters waits for one of the ranks.
func longestWait(waiters []*Rank, ranks ...*Rank) (share float64) {
	for _, waiter := range waiters {
		for _, r := range ranks {
			share = max(share, waiter.WaitShareFor[r.Rank])
		}
	}
	return share
}

// slowExperts explains why some ranks compute for longer than the others.
func slowExperts(members []*Rank) (found []Slowdown) {
	share := typical(members, func(w Work) float64 { return w.Share })
	rows := typical(members, func(w Work) float64 { return w.RowsPerSecond })
	perRow := typical(members, Work.secondsPerRow)
	for _, r := range members {
		say := func(cause Cause, format string, a ...any) {
			sentence := fmt.Sprintf("rank %d %s", r.Rank, fmt.Sprintf(format, a...))
			found = append(found, Slowdown{cause, []int{r.Rank}, sentence})
		}
		switch w := r.Work; {
		case w.Speed > 0:
			say(SlowRank, "is slow: its experts run at %d%% of the other ranks' speed, "+
				"so other replicas are preferred", w.Speed)
		case !w.measured() || w.Share < share+extraShare || longestWait(members, r) < extraShare:
		case w.secondsPerRow() >= slowFactor*perRow:
			say(SlowRank, "is slow: its experts take %.3g ms for a row, and those of other ranks %.3g ms",
				1000*w.secondsPerRow(), 1000*perRow)
		case w.RowsPerSecond >= hotFactor*rows && w.OneSource:
			say(BusySource, "serves one busy rank: it gets %.1f times as many rows as other ranks, "+
				"most of them from one rank's tokens", w.RowsPerSecond/rows)
		case w.RowsPerSecond >= hotFactor*rows:
			which := ""
			if w.Busiest >= 0 {
				which = fmt.Sprintf(" (expert %d)", w.Busiest)
			}
			say(HotExpert, "has a hot expert%s: it gets %.1f times as many rows as other ranks, "+
				"and computes them at the usual speed", which, w.RowsPerSecond/rows)
		}
	}
	return found
}

// ip returns the rank's address without the port. Unlike a host name, it identifies a network port.
func (r *Rank) ip() string { return r.Address[:max(strings.LastIndexByte(r.Address, ':'), 0)] }

// slowPorts finds the host that all other hosts wait for, while its own ranks wait too. Nobody computes in
// that time, so the data is in transit. With two hosts, either could be at fault.
func slowPorts(members []*Rank) (found []Slowdown) {
	var hosts [][]*Rank
	index := map[string]int{}
	for _, r := range members {
		if _, known := index[r.ip()]; !known {
			index[r.ip()], hosts = len(hosts), append(hosts, nil)
		}
		hosts[index[r.ip()]] = append(hosts[index[r.ip()]], r)
	}
	if len(hosts) < 3 {
		return nil
	}
	// awaited is, for each host, the share of their time that all other hosts wait for it.
	awaited := slices.Repeat([]float64{1}, len(hosts))
	for i, host := range hosts {
		for j, waiters := range hosts {
			if i != j {
				awaited[i] = min(awaited[i], longestWait(waiters, host...))
			}
		}
	}
	usual := slices.Sorted(slices.Values(awaited))[len(hosts)/2]
	for i, host := range hosts {
		own, ranks := 1.0, []int(nil)
		for _, r := range host {
			own, ranks = min(own, r.WaitShare), append(ranks, r.Rank)
		}
		if awaited[i] >= 2*usual && awaited[i]+own >= mutualShare {
			found = append(found, Slowdown{SlowPort, ranks, fmt.Sprintf(
				"host %s (%s) has a slow or overloaded network port: the other hosts wait %.0f%% of their "+
					"time for it and %.0f%% for each other, while it waits %.0f%% itself",
				host[0].ip(), slots.Ranks(ranks), 100*awaited[i], 100*usual, 100*own)})
		}
	}
	return found
}

// explains reports whether the slowdown is the reason why a rank is a straggler.
func (s Slowdown) explains(rank int) bool { return slices.Contains(s.Ranks, rank) }
