package master

import (
	"log/slog"
	"time"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/catalog"
)

// reportPeriod is how often the log sums up the evictions.
const reportPeriod = time.Minute

// reporter logs the evictions of a catalog, and that it is stale. It reads within a turn, and writes outside of it.
type reporter struct {
	log              *slog.Logger
	now, next        time.Duration
	counters, logged info.Counters
	stale            error
	staleLogged      bool
}

func (r *reporter) read(c *catalog.Catalog, now time.Duration) {
	r.now, r.counters, r.stale = now, c.Counters(), c.Owners.Stale()
}

func (r *reporter) write() {
	if r.stale != nil && !r.staleLogged {
		r.log.Error("the store's master refuses all calls", "reason", r.stale)
		r.staleLogged = true
	}
	c, before := &r.counters, &r.logged
	memory, disks, replicas := c.Evictions-before.Evictions, c.DiskEvictions-before.DiskEvictions, c.ReplicaEvictions-before.ReplicaEvictions
	if r.now >= r.next && memory+disks+replicas > 0 {
		r.log.Info("evicted objects since the last such message", "from_memory", memory, "from_disks", disks, "spare_replicas", replicas)
		r.logged, r.next = r.counters, r.now+reportPeriod
	}
}
