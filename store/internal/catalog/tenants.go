package catalog

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/protocol"
)

// tenantLinger is the minimum time for which an idle tenant is kept, so that a restarted watch still reports its keys as cleared.
const tenantLinger = time.Minute

// tenant is a namespace of keys. Its ID is reused once no session and no object refers to it.
type tenant struct {
	id       uint16
	name     []byte
	hash     uint64
	used     uint64     // the bytes of memory that its replicas use
	objects  int64      // the number of its complete objects
	lists    [pins]list // its replicas in memory, in LRU order
	unsorted bool       // mounts have added to the lists out of order

	sessions, records int  // records counts its objects in any state
	wasIdle           bool // it was idle at the last sweep, and has not been used since
}

func (t *tenant) idle() bool { return t.sessions == 0 && t.records == 0 }

func (c *Catalog) quota(t *tenant) uint64 {
	if len(c.ledger.Quotas) == 0 {
		return 0
	}
	return uint64(c.ledger.Quotas[string(t.name)])
}

// tenant returns the tenant with a name, and adds it if necessary.
func (c *Catalog) tenant(name []byte) (*tenant, error) {
	if t := c.byName[string(name)]; t != nil {
		t.wasIdle = false
		return t, nil
	}
	if len(c.byName) > math.MaxUint16 {
		c.releaseTenants((*tenant).idle)
	}
	if len(c.byName) > math.MaxUint16 {
		return nil, fmt.Errorf("%w: %d tenants have clients or objects, which is the limit", protocol.ErrInvalid, len(c.byName))
	}
	if len(c.byName) == len(c.tenants) {
		c.tenants = append(c.tenants, nil)
	}
	t := &tenant{id: uint16(slices.Index(c.tenants, nil)), name: slices.Clone(name), hash: ledger.TenantHash(name)}
	c.tenants[t.id], c.byName[string(name)] = t, t
	return t, nil
}

// sweepTenants releases the tenants that have been idle for tenantLinger.
func (c *Catalog) sweepTenants() {
	if c.now-c.tenantsSwept < tenantLinger {
		return
	}
	c.tenantsSwept = c.now
	c.releaseTenants(func(t *tenant) bool { return t.wasIdle && t.idle() })
	for _, t := range c.byName {
		t.wasIdle = t.idle()
	}
}

func (c *Catalog) releaseTenants(chosen func(*tenant) bool) {
	for name, t := range c.byName {
		if chosen(t) {
			c.tenants[t.id] = nil
			delete(c.byName, name)
		}
	}
}

// newObject and freeObject wrap the index's methods, and also keep count of the tenant's records.
func (c *Catalog) newObject(tenant uint16, k *Key) (ref, *object) {
	c.tenants[tenant].records++
	return c.index.newObject(tenant, k)
}

func (c *Catalog) freeObject(id ref) {
	c.tenants[c.objects.At(id).tenant].records--
	c.index.freeObject(id)
}
