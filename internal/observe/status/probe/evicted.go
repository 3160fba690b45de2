package probe

import (
	"context"
	"encoding/json"
	"maps"
	"slices"

	"github.com/serry-project/serry/internal/observe/status"
)

// Evicted finds the ranks that hang outside of their world: they have been evicted, and their program has not been told. ranks maps the id
// of each Unix process group to its world rank, and the results are such ids too. A stopped process cannot learn of its eviction, so
// Evicted asks the other members about it, until ctx ends. If they do not confirm an eviction, the process is in unknown.
func Evicted(ctx context.Context, ranks map[int]int) (evicted, unknown []int) {
	stopped, joining := map[int]Card{}, map[[16]byte]bool{}
	allInGroups(slices.Collect(maps.Keys(ranks)), func(group int, s *seen) {
		switch {
		case s.Epoch == 0:
			joining[s.World] = joining[s.World] || s.state == status.Running
		case s.Slot != ranks[group]: // this is another world of the same process
		case s.unreported:
			evicted = append(evicted, group)
		case s.Over == "" && s.state == status.Stopped:
			stopped[group] = s.Card
		}
	})
	pictures := map[[16]byte]*status.World{}
	for group, c := range stopped {
		w, asked := pictures[c.World]
		if !asked {
			w, _ = World(ctx, Source{World: c.World, Key: c.Key})
			pictures[c.World] = w
		}
		if w != nil && isLeftBehind(w, &c, joining[c.World]) {
			evicted = append(evicted, group)
		} else {
			unknown = append(unknown, group)
		}
	}
	return evicted, unknown
}

// isLeftBehind reports whether the stopped process with this card is out of the world w. The members that evicted it may have exited right
// afterwards. So it also counts as out if no member runs any more, and it keeps a joiner from starting a new world.
func isLeftBehind(w *status.World, c *Card, joining bool) bool {
	out := slices.ContainsFunc(w.Ranks, func(r status.Rank) bool {
		return r.Rank == c.Slot && r.Incarnation == c.Inc && r.State == status.Out
	})
	return out || joining && !slices.ContainsFunc(w.Ranks, func(r status.Rank) bool { return r.State == status.Running })
}

// HasEnded reports whether an Answer shows that the process with this nonce was a member, and no longer is one.
func HasEnded(answer []byte, process [16]byte) bool {
	var v view
	if json.Unmarshal(answer, &v) != nil {
		return false
	}
	r := v.Ranks[process]
	return r.State == status.Out && r.Epoch > 0
}
