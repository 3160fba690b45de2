package policy

import (
	"slices"

	"github.com/serry-project/serry/internal/proxy/prefix"
)

// maxUnconfirmed is the share of unconfirmed prompts above which an instance's events are taken to miss what it computes.
const maxUnconfirmed = 0.5

// FollowStore makes the scheduler route by a store's events. The caller applies the events to the returned pool.
func (s *Scheduler) FollowStore() *prefix.Pool {
	s.Store = prefix.NewPool(func(hash uint64) []prefix.Key {
		for _, in := range s.prefillers {
			if keys := in.Index.KeysOf(hash); len(keys) > 0 {
				return keys
			}
		}
		return nil
	})
	return s.Store
}

// StoreIsExact reports whether the store's contents are known from events alone. A block's tokens appear only in the events of the instance
// that computed it, so this needs usable events from every ready instance.
func (s *Scheduler) StoreIsExact(now float64) bool {
	return s.Store != nil && s.Store.Exact() && !slices.ContainsFunc(s.prefillers, func(in *Instance) bool {
		return in.Ready && (!in.Index.Fed() || in.Index.Unconfirmed(now) > maxUnconfirmed)
	})
}

// fetchable returns how many leading keys of a prompt the store has, given the estimate from the routing history.
func (s *Scheduler) fetchable(now float64, p prefix.Prompt, estimate int) int {
	if s.Store == nil {
		return estimate
	}
	if !p.Opaque && s.StoreIsExact(now) {
		estimate = 0
	}
	return max(estimate, s.Store.Match(p.Keys))
}
