package engine

import (
	"time"

	"github.com/serry-project/serry/examples/moe/internal/kvstore"
	"github.com/serry-project/serry/examples/moe/internal/llm"
	"github.com/serry-project/serry/examples/moe/internal/sched"
)

// caches holds the KV caches of the requests that this rank owns. Its keeper saves them to the store and restores them in the background.
type caches struct {
	rank   int
	model  *llm.Model
	keeper *kvstore.Keeper
	owned  map[uint64]*sequence // by request ID
}

// sequence is the state of a request that only its owner has, in addition to the sched.Request that all ranks share.
type sequence struct {
	request  *sched.Request
	cache    *llm.Cache
	entry    *kvstore.Entry
	lostMass float64 // the routing weight of the experts that its rows have missed since the last token
	tainted  bool    // some of its rows have missed an expert, so the cache is not saved any more
	openAt   uint64  // the last step in which the request was unfinished
}

func newCaches(rank int, m *llm.Model, store string) *caches {
	return &caches{rank: rank, model: m, keeper: kvstore.NewKeeper(store, m.Config), owned: map[uint64]*sequence{}}
}

// update brings the caches in line with a new plan. It releases the caches of requests that this rank no longer owns, queues the committed
// positions of the others for saving, and creates the caches of newly admitted requests.
func (c *caches) update(s *sched.State, p *sched.Plan) {
	for _, r := range p.Preempted {
		c.release(r.ID, 0)
	}
	for _, r := range s.Requests {
		if seq := c.owned[r.ID]; seq != nil && r.Finish == sched.Unfinished {
			seq.openAt = s.Step
		}
	}
	for id, seq := range c.owned {
		if seq.openAt != s.Step {
			c.release(id, seq.request.Len())
		} else if !seq.request.Restoring && !seq.tainted {
			seq.entry.Save()
		}
	}
	for _, r := range p.Admitted {
		if r.Owner != c.rank {
			continue
		}
		cache := c.model.NewCache()
		seq := &sequence{request: r, cache: cache, entry: c.keeper.Track(r.ID, cache), openAt: s.Step}
		c.owned[r.ID] = seq
		if r.Restoring {
			seq.entry.Restore(r.Len() - 1)
		}
	}
}

// release frees a request's cache, if this rank has it, and removes its blocks below position remove from the store.
func (c *caches) release(id uint64, remove int) {
	if seq := c.owned[id]; seq != nil {
		seq.entry.Release(remove)
		delete(c.owned, id)
	}
}

// restored waits, at most until the deadline, for the restore of a request's cache to end. If it has ended, restored returns the number of
// positions in the cache and true.
func (c *caches) restored(r *sched.Request, deadline time.Time) (positions int, done bool) {
	if seq := c.owned[r.ID]; seq.entry.Restored(deadline) {
		return seq.cache.Len(), true
	}
	return 0, false
}

func (c *caches) close() {
	for id := range c.owned {
		c.release(id, 0)
	}
	c.keeper.Close()
}
