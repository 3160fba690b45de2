package catalog

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/protocol"
)

// tenantLinger is how long an idle tenant is kept at least, so that a watch that begins again still clears its keys.
const tenantLinger = time.Minute

// tenant is a namespace of keys. Its ID is reused once no session and no object refers to it.
type tenant struct {
	id       uint16
	name     []byte
	hash     uint64
	used     uint64     // bytes of memory
	objects  int64      // that are complete
	lists    [pins]list // of its replicas in memory
	unsorted bool       // mounts have added to the lists out of order

	sessions, records int  // records counts its objects in any state
	wasIdle           bool // it has not been named since the last sweep, at which it was idle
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

// newObject and freeObject are those of the index, and also count the records of the tenant.
func (c *Catalog) newObject(tenant uint16, k *Key) (ref, *object) {
	c.tenants[tenant].records++
	return c.index.newObject(tenant, k)
}

func (c *Catalog) freeObject(id ref) {
	c.tenants[c.objects.At(id).tenant].records--
	c.index.freeObject(id)
}
