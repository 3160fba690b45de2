package catalog

import (
	"regexp"
	"slices"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/protocol"
)

// scanStep is how many objects one step of a scan visits.
const scanStep = 4096

// Remove appends the results of protocol.Remove.
func (c *Catalog) Remove(cl *Client, keys []Key, keepLeased bool, out *codec.Encoder) (round uint64) {
	for i := range keys {
		status := protocol.OK
		switch _, o := c.current(cl.tenant.id, &keys[i]); {
		case o == nil:
			status = protocol.NotFound
		case keepLeased && o.leased > c.now:
			status, round = protocol.Leased, max(round, c.Rounds.show(o))
		default:
			c.counters.Removes++
		}
		if out.U8(uint8(status)); status != protocol.Leased {
			round = max(round, c.Rounds.supersede(cl.tenant.id, &keys[i], c.ledger.NextVersion(), removing))
		}
	}
	return round
}

// Wipe removes the keys of a tenant that match a pattern, a few at a time.
type Wipe struct {
	Removed int

	c          *Catalog
	record     ledger.Wipe
	keepLeased bool
	cursor     ref
}

// NewWipe begins a wipe. End must follow.
func (c *Catalog) NewWipe(tenant string, pattern *regexp.Regexp, keepLeased bool) *Wipe {
	w := &Wipe{c: c, record: ledger.Wipe{Tenant: tenant, Pattern: pattern, Version: c.ledger.NextVersion()}, keepLeased: keepLeased, cursor: 1}
	c.ledger.AddWipe(w.record)
	c.wipes = append(c.wipes, w)
	return w
}

// Step returns the round that makes its removals final, and whether it was the last.
func (w *Wipe) Step() (round uint64, done bool) {
	c, t := w.c, w.c.byName[w.record.Tenant]
	for end := min(w.cursor+scanStep, c.objects.End()); w.cursor < end; w.cursor++ {
		o := c.objects.At(w.cursor)
		if t == nil || o.flags&indexed == 0 || o.tenant != t.id || o.version >= w.record.Version || !w.record.Pattern.Match(c.key(o)) {
			continue
		}
		k := Key{Bytes: c.key(o), Hash: o.hash}
		if _, current := c.find(t.id, &k); current != nil && current.version < w.record.Version {
			if w.keepLeased && current.leased > c.now {
				continue
			}
			w.Removed++
			c.counters.Removes++
		}
		c.Rounds.supersede(t.id, &k, w.record.Version, wiping)
	}
	if round = c.Rounds.ticket(needOwners); c.ledger.Lagging() {
		round = c.Rounds.Next()
	}
	return round, w.cursor >= c.objects.End()
}

// End ends the wipe.
func (w *Wipe) End() {
	w.c.wipes = slices.DeleteFunc(w.c.wipes, func(other *Wipe) bool { return other == w })
}
