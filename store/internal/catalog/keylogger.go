package catalog

import (
	"time"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/journal"
	"github.com/serry-project/serry/store/internal/ledger"
)

// logPeriod is how often the new keys of owners with disks are written to the journal. A crash loses the keys logged since the last write.
const logPeriod = time.Second

// keyLogger keeps the ledger's logs of keys up to date, and rebuilds them from the index in bounded steps.
type keyLogger struct {
	c       *Catalog
	flushed time.Duration
	cursor  ref // the next replica that the rebuild visits; 0 if no rebuild is running
}

// log records that a segment is getting a piece of an object.
func (x *keyLogger) log(s *segment, o *object) {
	s.LogKey(o.hash)
	if o.pin == info.HardPin {
		x.c.ledger.LogPin(s.Segment)
	}
}

// step flushes the logs if that is due, and takes one step of a rebuild. It reports whether a rebuild is still running.
func (x *keyLogger) step() (busy bool) {
	c := x.c
	if c.now-x.flushed >= logPeriod {
		x.flushed = c.now
		c.ledger.FlushKeys()
	}
	if x.cursor == 0 {
		if len(c.Owners.disks) == 0 || !c.Owners.recovered || !c.ledger.BeginRebuild(x.pieces) {
			return false
		}
		x.cursor = 1
	}
	for budget := 16 * scanStep; budget > 0 && x.cursor < c.replicas.End(); x.cursor++ {
		budget--
		if r := c.replicas.At(x.cursor); r.state != 0 && c.segmentOf(r).Rebuilding() {
			c.segmentOf(r).Rebuild(c.objects.At(r.object).hash)
			budget -= 16
		}
	}
	if x.cursor >= c.replicas.End() {
		x.cursor = 0
		c.ledger.EndRebuild()
	}
	return x.cursor != 0
}

func (x *keyLogger) pieces(record *ledger.Segment) int { return x.c.Owners.byID[record.ID].pieces() }

// pieces returns the number of the segment's replicas, in any state.
func (s *segment) pieces() int { return s.copies() + s.inactive.len }

// LastChanges returns the journal changes that a master writes when it stops. They record which keys each segment has, so that the next
// master needs no tombstones for other keys while it waits for a segment. Only Close may be called afterwards.
func (c *Catalog) LastChanges() []journal.Change {
	for len(c.Owners.leaving) > 0 {
		c.Owners.purgeSome()
	}
	sources := map[*segment][]*segment{} // for each segment, the segments whose pieces it may hold when it returns
	for _, s := range c.Owners.mounted {
		if s.state >= opening {
			sources[s] = append(sources[s], s)
		}
	}
	for _, disk := range c.Owners.disks {
		for _, s := range c.Owners.mounted {
			if sources[disk] != nil && s.SavesTo(disk.Segment) {
				sources[disk] = append(sources[disk], s)
			}
		}
	}
	filters, bySource := map[*ledger.Segment]ledger.Filter{}, make([][]ledger.Filter, len(c.Owners.byNumber))
	for s, from := range sources {
		keys := 0
		for _, source := range from {
			keys += source.pieces()
		}
		filters[s.Segment] = ledger.NewFilter(keys)
		for _, source := range from {
			bySource[source.number] = append(bySource[source.number], filters[s.Segment])
		}
	}
	for rid := ref(1); rid < c.replicas.End(); rid++ {
		if r := c.replicas.At(rid); r.state != 0 {
			for _, f := range bySource[r.segment] {
				f.Add(c.objects.At(r.object).hash)
			}
		}
	}
	c.ledger.Stop(filters)
	return c.ledger.Changes()
}
