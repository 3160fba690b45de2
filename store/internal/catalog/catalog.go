// Package catalog is the state of a master: which objects exist, where their replicas are, and who reads or writes them. It has no
// clock, goroutine or socket. The caller serializes all calls, in turns that each begin with Advance and end with Flush.
//
// Three rules keep it safe:
//
//   - Space is reused only when its owner has confirmed that it forgot the old piece, no lease covers it, and no writer can reach it.
//   - A put or a removal is answered, and its result is shown, only when every segment that might hold an older version has dropped
//     it or the ledger has a tombstone. Such changes settle in numbered rounds (Rounds).
//   - Owners are told of a new piece before its put is answered.
package catalog

import (
	"time"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/slab"
)

// MaxObjects bounds Policy.MaxObjects.
const MaxObjects = 500_000_000

// Policy has the settings that master.Config describes.
type Policy struct {
	ClientTTL, LeaseTime, SoftPinTime time.Duration
	HighWatermark, EvictionRatio      float64
	MaxObjects                        int64
	PromoteAfter                      int

	NoEviction, KeepSoftPinned, PreferLocal, RandomPlacement, OffloadOnEvict, StrictTenants bool

	BufferedSinks bool // set if a flushed command may still be buffered in this process, as with TLS
}

// Catalog is a master's in-memory state of one pool. It is not safe for concurrent use.
type Catalog struct {
	index
	policy Policy
	ledger *ledger.Ledger
	now    time.Duration

	groups   groups
	tenants  []*tenant // indexed by ID; nil for tenants that were released
	byName   map[string]*tenant
	counters info.Counters
	counts   struct{ objects, bytes, soft, hard, degraded int64 }
	wipes    []*Wipe // the running wipes
	watches  []*Watch

	Clients      Clients
	Owners       Owners
	Rounds       Rounds
	placer       placer
	prompts      prompts
	evictor      evictor
	reuse        reuse
	copier       copier
	keyLogger    keyLogger
	ages         ages
	tenantsSwept time.Duration

	layout protocol.Layout // scratch space for encodeLayout
}

// New returns a catalog without objects, which waits for the ledger's segments to mount.
func New(policy Policy, l *ledger.Ledger, seed uint64) *Catalog {
	c := &Catalog{policy: policy, ledger: l, groups: groups{}, byName: map[string]*tenant{}}
	c.index.init()
	c.Clients.init(c)
	c.Owners.init(c)
	c.Rounds.init(c)
	c.copier.init(c)
	c.placer.c, c.placer.draws, c.evictor.c, c.keyLogger.c = c, seed, c, c
	c.prompts.c = c
	c.ages.note(l.Stamp(), 0)
	return c
}

// Close releases the index. No call may follow.
func (c *Catalog) Close() { c.eachSlab((*slab.Bytes).Close) }

// Advance sets the time, which starts at 0 and never goes back.
func (c *Catalog) Advance(now time.Duration) { c.now = now }

// Tick ends what has expired, and does a bounded amount of eviction and repair. It reports whether more such work remains.
func (c *Catalog) Tick() (busy bool) {
	c.Clients.expire()
	c.Owners.purgeSome()
	c.Owners.tick()
	if c.Owners.Recovering() {
		return c.Owners.stale == nil
	}
	c.ages.note(c.ledger.Stamp(), c.now)
	c.sweepTenants()
	logging := c.keyLogger.step()
	c.evictor.findEndedPins()
	c.evictor.background(4096)
	c.copier.scan()
	c.copier.pump()
	return logging || c.evictor.active || c.copier.busy() || len(c.Owners.leaving) > 0
}

// SetQuota changes a quota, and returns the round after which the change is durable.
func (c *Catalog) SetQuota(tenant string, bytes int64) uint64 {
	c.ledger.SetQuota(tenant, bytes)
	return c.Rounds.Next()
}

// Key is a key of a request.
type Key struct {
	Bytes []byte
	Hash  uint64 // ledger.KeyHash
	Size  uint64 // the size of the value, in a put
	Group uint64
}

// handle refers to an object that may be freed while the handle is kept. The version tells whether the record has been reused.
type handle struct {
	id      ref
	version uint64
}
