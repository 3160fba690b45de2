// Package catalog is the state of a master: which objects exist, where their replicas are, and who reads or writes them. It has no
// clock, goroutine or socket. The caller serializes all calls, in turns that each begin with Advance and end with Flush.
//
// Three rules keep it safe:
//
//   - Space is reused only when its owner has confirmed that it forgot the old piece, no lease covers it, and no writer can reach it.
//   - A put or a removal is answered, and its result is shown, only when every segment that might hold an older version has dropped
//     it or the ledger has a tombstone. Such changes settle in numbered rounds (Rounds).
//   - Owners are told of a new piece before its put is answered.
//
// # Placement
//
// The engines' plugins name the blocks that precede each save (store.Client.NamePrompt), and the new
// blocks follow those. The master infers the prompts of other callers:
//
//   - The keys of one batch of puts belong together.
//   - The keys that a lookup (ExistsBatch, batch_is_exist) misses follow its last hit, whichever client puts them.
//   - Batches belong together if their first or last keys contain the same hexadecimal digest of 16 or more
//     digits. That joins the ranks of an engine.
//   - Without its plugin, SGLang does not name the prefix that it has cached itself, and vLLM stores generated
//     blocks one by one. Such blocks go where that engine's last such blocks went, so their prompt may have
//     several owners.
//
// In both cases, only the first two continuations of a block follow it, and lookups that part before their common
// blocks are stored get different prompts. So conversations with a common system prompt are spread over the pool.
//
// # Further rules
//
//   - A prompt spills over to another owner if its own is full, or is ahead of its share by a quarter of its size.
//
//   - The writer's host has the owners whose name (local_hostname) differs from the writer's only in its port. If
//     there are none, it has those on the writer's machine.
//
//   - A hard-pinned or promoted object may also displace a replica of another object, if that object keeps a copy
//     in memory or on a disk.
//
// # Eviction
//
//   - If evicted keys are often put again, the pool is too small for its load. An object then stays longer for each
//     of its earlier uses, up to seven. The master remembers the uses of up to 3 million evicted keys, until it
//     restarts.
//
//   - If only one segment lacks room for a put, objects that have a replica in other memory lose just the one
//     there. So a small owner does not limit a pool with replicas: it holds the newest ones.
//
//   - If the free space is too fragmented for a put, old objects are evicted together with their neighbours in
//     memory. A put then evicts up to about twice its size.
//
//   - After a restart of the master, a reported object counts as last used when it was put.
//
//   - Disks of all sizes keep their objects for about equally long.
//
// # Stripes and replicas
//
//   - Each owner and each disk gets a share of the new bytes in proportion to its size, so one that has just joined
//     does not get them all.
//   - An object of up to 64 MiB is cut into stripes only if the free space is fragmented.
//   - A missing replica of an ordinary object is restored only to a segment that is below its high watermark, and
//     that has evicted nothing for 5 s.
//   - A segment that returns loses the copies that were removed or replaced meanwhile, that other replicas have made
//     surplus, or of which the master has no record.
//
// # Extra replicas
//
// An object is crowded while it has more than 4 running reads or leases for each replica. Every eighth get that finds
// it crowded earns it one more, up to 8 replicas or one on each owner.
//
//   - New extras are made while all of them fit into 1/32 of the pool's memory, and only in free space. They count
//     against no quota and no watermark, so they evict nothing.
//   - They go with their object, or when a put, a repair or a drain needs their room. If the budget is full, those of
//     idle objects give way to crowded ones.
//   - To drop an extra, the master stops handing it out, and reuses its memory when the leases that name it have
//     ended.
//   - An extra takes the place of a lost replica, and is an ordinary one from then on. A lost extra is not restored.
//   - An object that wants several replicas gets extras only on hosts that have none.
//   - A master that restarts counts each object's replicas again. It takes those on the most hosts for the wanted
//     ones. The rest are extras.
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
	counts   struct{ objects, bytes, soft, hard, degraded, extras int64 }
	wipes    []*Wipe // the running wipes
	watches  []*Watch
	lookups  uint64             // the number of the latest Lookup
	late     map[ref]lateLeases // for the objects with the flag lingers

	Clients      Clients
	Owners       Owners
	Rounds       Rounds
	placer       placer
	prompts      prompts
	evictor      evictor
	reuse        reuse
	copier       copier
	spreader     spreader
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
	c.late = map[ref]lateLeases{}
	c.spreader.c, c.spreader.queue.member = c, toSpread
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
	c.spreader.tick()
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
