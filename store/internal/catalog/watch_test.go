package catalog

import (
	"maps"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/storeport"
)

// simSubscriber rebuilds the pool's contents from a watch, as two kinds of subscribers do.
type simSubscriber struct {
	watch *Watch
	tiers map[simCopy]bool
	keys  map[string]bool // without regard to tiers
}

type simCopy struct {
	key  string
	disk bool
}

func (x *simSubscriber) observe(c storeport.Change) {
	at := simCopy{string(c.Key), c.Disk}
	switch c.Kind {
	case storeport.Stored:
		x.tiers[at], x.keys[at.key] = true, true
	case storeport.Removed:
		delete(x.tiers, at)
		delete(x.keys, at.key)
	case storeport.Cleared:
		x.tiers, x.keys = map[simCopy]bool{}, map[string]bool{}
	}
}

// auditWatch compares the subscriber with the live replicas. After a restart of the master it subscribes again, and scans at the next
// audit, so that changes come in between.
func (s *simulation) auditWatch() {
	c, x := s.c, &s.subscriber
	if x.watch == nil || x.watch.c != c {
		x.watch = c.NewWatch(x.observe)
		return
	}
	for !x.watch.Scan() {
	}
	tiers, keys := map[simCopy]bool{}, map[string]bool{}
	for id := ref(1); id < c.objects.End(); id++ {
		if o := c.objects.At(id); o.state == complete {
			key, copies := string(c.key(o)), c.coverage(o, live)
			keys[key] = true
			if copies.memory > 0 {
				tiers[simCopy{key, false}] = true
			}
			if copies.disk || copies.memory == 0 {
				tiers[simCopy{key, true}] = true
			}
		}
	}
	if !maps.Equal(tiers, x.tiers) || !maps.Equal(keys, x.keys) {
		require.Equal(s.t, []any{tiers, keys}, []any{x.tiers, x.keys})
	}
}
