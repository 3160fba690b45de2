package status

import (
	"fmt"
	"maps"
	"slices"

	"github.com/serry-project/serry/internal/base/slots"
)

// fan is a set of ranks that reach the same peers over one transport.
type fan struct{ from, to []int }

// fans groups the ranks by their peers. With self, a rank counts as its own peer.
func fans(ranks []Rank, transport string, self bool) (all []fan) {
	index := map[string]int{}
	for _, r := range ranks {
		to := slices.Clone(r.Links[transport])
		if len(to) == 0 {
			continue
		}
		if self {
			to = append(to, r.Rank)
		}
		slices.Sort(to)
		key := slots.List(to)
		if _, ok := index[key]; !ok {
			index[key], all = len(all), append(all, fan{to: to})
		}
		all[index[key]].from = append(all[index[key]].from, r.Rank)
	}
	return all
}

// linkLines names the transport of each link, with few lines for a regular world.
func (w *World) linkLines() (lines []string) {
	transports := map[string]bool{}
	for _, r := range w.Ranks {
		for t := range r.Links {
			transports[t] = true
		}
	}
	for _, t := range slices.Sorted(maps.Keys(transports)) {
		rest := slices.Clone(w.Ranks)
		for _, f := range fans(rest, t, true) {
			if len(f.from) > 1 {
				lines = append(lines, fmt.Sprintf("links: %s among ranks %s", t, slots.List(f.to)))
				rest = slices.DeleteFunc(rest, func(r Rank) bool { return slices.Contains(f.from, r.Rank) })
			}
		}
		for _, f := range fans(rest, t, false) {
			lines = append(lines, fmt.Sprintf("links: %s from %s to %s", t, slots.List(f.from), slots.List(f.to)))
		}
	}
	return lines
}
