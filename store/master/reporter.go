package master

import (
	"log/slog"
	"time"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/catalog"
	"github.com/serry-project/serry/store/internal/ledger"
)

// reportPeriod is how often the log sums up the evictions.
const reportPeriod = time.Minute

// reporter logs a catalog's evictions, dropped copies, abandoned segments and stale state. The method read collects them while the catalog
// is locked, and write logs them after it is unlocked.
type reporter struct {
	log              *slog.Logger
	now, next        time.Duration
	counters, logged info.Counters
	stale            error
	staleLogged      bool
	givenUp          []ledger.Expired
	dropped          []catalog.Dropped
}

func (r *reporter) read(c *catalog.Catalog, now time.Duration) {
	r.now, r.counters, r.stale = now, c.Counters(), c.Owners.Stale()
	r.givenUp, r.dropped = c.Owners.GivenUp(), c.Owners.Dropped()
}

func (r *reporter) write() {
	for _, s := range r.givenUp {
		r.log.Warn("giving up a segment that is away; it is emptied if it returns", "name", s.Name, "id", s.ID, "disk", s.Disk, "reason", s.Reason)
	}
	for _, d := range r.dropped {
		r.log.Warn("dropped copies from a segment that has returned", "name", d.Name, "id", d.ID, "path", d.Path, "kept", d.Kept,
			"removed_or_replaced", d.Removed, "unknown_to_the_master", d.Unknown, "surplus_replicas", d.Surplus, "invalid", d.Invalid)
	}
	r.givenUp, r.dropped = nil, nil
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
