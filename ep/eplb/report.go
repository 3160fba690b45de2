package eplb

import (
	"errors"
	"slices"

	"gonum.org/v1/gonum/floats"
	"gonum.org/v1/gonum/stat"
)

// Report describes a layout under some loads. It assumes that each slot of an expert gets an equal share of its load.
type Report struct {
	// Balance is the mean load of the ranks that have slots, divided by the highest. 1 is perfect.
	Balance float64 `json:"balance"`
	// Variation is the standard deviation of those loads, divided by their mean.
	Variation float64 `json:"variation"`
	// RankLoads is each rank's share of the load.
	RankLoads []float64 `json:"rank_loads"`
	// Missing lists the experts that no rank holds.
	Missing []int `json:"missing"`
	// LostWithRank counts, for each rank, the experts that only it holds. LostWithHost counts those that only its host holds.
	LostWithRank []int `json:"lost_with_rank"`
	LostWithHost []int `json:"lost_with_host"`
}

// SurvivesRank reports whether every expert is still held after the loss of any one rank.
func (r Report) SurvivesRank() bool { return len(r.Missing) == 0 && slices.Max(r.LostWithRank) == 0 }

// SurvivesHost reports whether every expert is still held after the loss of any one host.
func (r Report) SurvivesHost() bool { return len(r.Missing) == 0 && slices.Max(r.LostWithHost) == 0 }

// Evaluate describes a layout. loads and hosts are as in a Problem.
func Evaluate(l Layout, loads []float64, hosts []uint64) (Report, error) {
	if err := errors.Join(checkLoads(loads), checkHosts(hosts, len(l)), l.check(len(loads))); err != nil {
		return Report{}, err
	}
	if hosts == nil {
		hosts = make([]uint64, len(l))
	}
	r := Report{RankLoads: rankLoads(l, loads), Missing: []int{}, LostWithRank: make([]int, len(l)), LostWithHost: make([]int, len(l))}
	var live []float64
	for rank, slots := range l {
		if len(slots) > 0 {
			live = append(live, r.RankLoads[rank])
		}
	}
	if len(live) > 0 && floats.Max(live) > 0 {
		mean, deviation := stat.PopMeanStdDev(live, nil)
		r.Balance, r.Variation = min(mean/floats.Max(live), 1), deviation/mean
	}
	byHost := map[uint64]int{}
	for e, ranks := range l.holders(len(loads)) {
		if len(ranks) == 0 {
			r.Missing = append(r.Missing, e)
			continue
		}
		if len(ranks) == 1 {
			r.LostWithRank[ranks[0]]++
		}
		if !slices.ContainsFunc(ranks, func(x int) bool { return hosts[x] != hosts[ranks[0]] }) {
			byHost[hosts[ranks[0]]]++
		}
	}
	for rank, host := range hosts {
		r.LostWithHost[rank] = byHost[host]
	}
	return r, nil
}

// relative returns the loads divided by the highest, so that no sum of them overflows.
func relative(loads []float64) []float64 {
	most, out := floats.Max(loads), make([]float64, len(loads))
	for e, x := range loads {
		out[e] = 1
		if most > 0 {
			out[e] = x / most
		}
	}
	return out
}

func rankLoads(l Layout, loads []float64) []float64 {
	shares, replicas := relative(loads), make([]float64, len(loads))
	floats.Scale(1/floats.Sum(shares), shares)
	for _, e := range slices.Concat(l...) {
		if e != Empty {
			replicas[e]++
		}
	}
	sums := make([]float64, len(l))
	for rank, slots := range l {
		for _, e := range slots {
			if e != Empty {
				sums[rank] += shares[e] / replicas[e]
			}
		}
	}
	return sums
}
