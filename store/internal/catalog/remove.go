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
		out.U8(uint8(status))
		if status != protocol.Leased {
			round = max(round, c.Rounds.supersede(cl.tenant.id, &keys[i], c.ledger.NextVersion(), removing))
		}
	}
	return round
}

// wipeStep is how many keys one step of a wipe removes.
const wipeStep = 64

// Wipe removes the keys of a tenant that match a pattern, a few at a time. Its caller alternates between Step and Match.
type Wipe struct {
	Search
	Removed int

	record     ledger.Wipe
	keepLeased bool
}

// NewWipe begins a wipe. The caller must call End.
func (c *Catalog) NewWipe(tenant string, pattern *regexp.Regexp, keepLeased bool) *Wipe {
	w := &Wipe{Search: *c.NewSearch(tenant, pattern, 0), keepLeased: keepLeased}
	w.record = ledger.Wipe{Tenant: tenant, Pattern: pattern, Version: c.ledger.NextVersion()}
	w.selects = func(o *object) bool { return o.version != 0 && o.flags&indexed != 0 && o.version < w.record.Version }
	c.ledger.AddWipe(w.record)
	c.wipes = append(c.wipes, w)
	return w
}

// Step removes some of the keys that have matched, or collects the next candidates. It returns the round that makes its removals final, or
// 0, and whether the wipe is done.
func (w *Wipe) Step() (round uint64, done bool) {
	c := w.c
	if len(w.found) == 0 && !w.Collect() {
		return 0, false
	}
	done = len(w.found) == 0
	if w.matched == 0 && !done {
		return 0, false
	}
	n, t := min(w.matched, wipeStep), c.byName[w.record.Tenant]
	for i := 0; i < n && t != nil; i++ {
		w.remove(t, &w.found[i].key)
	}
	w.found, w.matched = w.found[n:], w.matched-n
	if c.ledger.Lagging() {
		return c.Rounds.Next(), done
	}
	return c.Rounds.ticket(needOwners), done
}

func (w *Wipe) remove(t *tenant, k *Key) {
	c := w.c
	if _, current := c.find(t.id, k); current != nil && current.version < w.record.Version {
		if w.keepLeased && current.leased > c.now {
			return
		}
		w.Removed++
		c.counters.Removes++
	}
	c.Rounds.supersede(t.id, k, w.record.Version, wiping)
}

// End ends the wipe.
func (w *Wipe) End() {
	w.c.wipes = slices.DeleteFunc(w.c.wipes, func(other *Wipe) bool { return other == w })
}
