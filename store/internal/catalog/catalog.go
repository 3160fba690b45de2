// Package catalog is the state of a master: which objects exist, where their replicas are, and who reads or writes them. It has no
// clock, goroutine or socket. Its caller serializes all calls, begins each turn with Advance, and ends it with Flush.
//
// Three rules keep it safe:
//
//   - Space is reused only when its owner has confirmed that it forgot the old piece, no lease covers it, and no writer can reach it.
//   - A put or a removal is answered, and its result is shown, only when every segment that might hold an older version has dropped
//     it or the ledger has a tombstone. Such changes settle in numbered rounds (Rounds).
//   - Owners are told of a new piece before its writer is.
package catalog

import (
	"fmt"
	"math"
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

	NoEviction, KeepSoftPinned, PreferLocal, OffloadOnEvict, StrictTenants bool

	BufferedSinks bool // a flushed command may still be in this process, as with TLS
}

// Catalog is the state of one pool.
type Catalog struct {
	index
	policy Policy
	ledger *ledger.Ledger
	now    time.Duration

	groups   groups
	tenants  []*tenant
	byName   map[string]*tenant
	counters info.Counters
	counts   struct{ objects, bytes, soft, hard, degraded int64 }
	wipes    []*Wipe // that are running
	watches  []*Watch

	Clients Clients
	Owners  Owners
	Rounds  Rounds
	placer  placer
	evictor evictor
	copier  copier

	layout protocol.Layout // scratch
}

type tenant struct {
	id      uint16
	name    []byte
	hash    uint64
	used    uint64 // bytes of memory
	objects int64
	lists   [pins]list // of its replicas in memory
}

// New returns a catalog without objects, which waits for the segments of the ledger.
func New(policy Policy, l *ledger.Ledger, seed uint64) *Catalog {
	c := &Catalog{policy: policy, ledger: l, groups: groups{}, byName: map[string]*tenant{}}
	c.index.init()
	c.Clients.init(c)
	c.Owners.init(c)
	c.Rounds.init(c)
	c.copier.init(c)
	c.placer.c, c.placer.draws, c.evictor.c = c, seed, c
	return c
}

// Close releases the index. No call may follow.
func (c *Catalog) Close() { c.eachSlab((*slab.Bytes).Close) }

// Advance sets the time, which starts at 0 and never goes back.
func (c *Catalog) Advance(now time.Duration) { c.now = now }

// Tick ends what has expired, and does a bounded amount of eviction and repair. It reports whether more of that is waiting.
func (c *Catalog) Tick() (busy bool) {
	c.Clients.expire()
	c.Owners.purgeSome()
	if c.Owners.tick(); c.Owners.Recovering() {
		return c.Owners.stale == nil
	}
	c.evictor.findEndedPins()
	c.evictor.background(4096)
	c.copier.scan()
	c.copier.pump()
	return c.evictor.active || c.copier.busy() || len(c.Owners.leaving) > 0
}

// SetQuota changes a quota. It is durable after the round that it returns.
func (c *Catalog) SetQuota(tenant string, bytes int64) uint64 {
	c.ledger.SetQuota(tenant, bytes)
	return c.Rounds.Next()
}

func (c *Catalog) quota(t *tenant) uint64 {
	if len(c.ledger.Quotas) == 0 {
		return 0
	}
	return uint64(c.ledger.Quotas[string(t.name)])
}

func (c *Catalog) tenant(name []byte) (*tenant, error) {
	t := c.byName[string(name)]
	if t == nil {
		if len(c.tenants) > math.MaxUint16 {
			return nil, fmt.Errorf("%w: the master has seen %d tenants, which is the limit", protocol.ErrInvalid, len(c.tenants))
		}
		t = &tenant{id: uint16(len(c.tenants)), name: append([]byte(nil), name...), hash: ledger.TenantHash(name)}
		c.tenants, c.byName[string(name)] = append(c.tenants, t), t
	}
	return t, nil
}

// Key is a key of a request.
type Key struct {
	Bytes []byte
	Hash  uint64 // ledger.KeyHash
	Size  uint64 // of a put
	Group uint64
}

// handle names an object that may be freed meanwhile.
type handle struct {
	id      ref
	version uint64
}
