package catalog

import (
	"cmp"
	"slices"

	"github.com/serry-project/serry/internal/transport/peernet"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/slab"
	"github.com/serry-project/serry/store/internal/space"
)

func (c *Catalog) describe(o *object) info.Object {
	return info.Object{
		Tenant: string(c.tenants[o.tenant].name), Key: string(c.key(o)), Size: int64(o.size), Version: o.version, Pin: o.pin, Replicas: int(o.wanted),
	}
}

// Stat describes an object, if it exists, and returns the round to wait for before a client may see the result.
func (c *Catalog) Stat(tenant string, key []byte) (x info.Object, round uint64, found bool) {
	_, o := c.findByName(tenant, key)
	if o == nil {
		return x, 0, false
	}
	x = c.describe(o)
	for _, r := range c.replicasOf(o) {
		if s := c.segmentOf(r); r.state == live {
			x.Copies = append(x.Copies, info.Copy{
				Segment: s.Name, Address: s.Engine, Disk: s.Disk, Start: int64(r.index) * int64(o.stripe), Size: int64(o.shape().Length(r.index)),
				Offset: r.offset(), Checksum: r.checksum,
			})
		}
	}
	return x, c.Rounds.show(o), true
}

// Counters returns the counts of events since the master became the leader.
func (c *Catalog) Counters() info.Counters { return c.counters }

// Overview describes the pool, except for the master's address.
func (c *Catalog) Overview() info.Pool {
	p := info.Pool{
		ID: c.ledger.Pool.String(), Role: "leader", Uptime: c.now, Clients: c.Clients.open, Objects: c.counts.objects, SoftPinned: c.counts.soft,
		HardPinned: c.counts.hard, UnderReplicated: c.counts.degraded, Tombstones: int64(c.ledger.Tombstones()), Counters: c.counters,
	}
	p.ExtraReplicas, p.ExtraBytes = c.counts.extras, int64(c.spreader.bytes)
	if c.Owners.stale != nil {
		p.Role = "stale"
	} else if !c.Owners.recovered {
		p.Role, p.Recovery = "recovering", c.Owners.progress()
	}
	c.eachSlab(func(s *slab.Bytes) { p.IndexBytes += s.Committed() })
	for _, s := range c.Owners.mounted {
		p.Segments = append(p.Segments, s.describe())
	}
	for _, s := range c.Owners.Away() {
		owner, _ := peernet.ParseAddress(s.Owner)
		p.Segments = append(p.Segments, describeSegment(s, owner.Hostname, "away"))
	}
	p.Segments = c.Owners.withFaults(p.Segments)
	slices.SortStableFunc(p.Segments, func(a, b info.Segment) int { return cmp.Compare(a.Name, b.Name) })
	for _, t := range c.tenants {
		if t != nil && (!t.idle() || c.quota(t) > 0) {
			p.Tenants = append(p.Tenants, info.Tenant{Name: string(t.name), Quota: int64(c.quota(t)), Used: int64(t.used), Objects: t.objects})
		}
	}
	for name, quota := range c.ledger.Quotas {
		if c.byName[name] == nil {
			p.Tenants = append(p.Tenants, info.Tenant{Name: name, Quota: quota})
		}
	}
	slices.SortFunc(p.Tenants, func(a, b info.Tenant) int { return cmp.Compare(a.Name, b.Name) })
	return p
}

func describeSegment(s *ledger.Segment, host, state string) info.Segment {
	return info.Segment{ID: s.ID.String(), Name: s.Name, Address: s.Engine, Host: host, Disk: s.Disk, State: state, Size: int64(s.Size), Path: s.Path}
}

func (s *segment) describe() info.Segment {
	state := "ok"
	switch {
	case s.state != ready:
		state = "mounting"
	case s.owner.slow:
		state = "slow"
	case s.draining > 0:
		state = "draining"
	}
	x := describeSegment(s.Segment, s.owner.hostname, state)
	x.Used, x.Copies, x.DrainEvictions = int64(s.diskUsed), int64(s.copies()), s.drainEvictions
	if !s.Disk {
		x.Used, x.Fragmented = int64(s.Size/space.Align*space.Align-s.space.FreeBytes()), int64(s.padding+s.space.SmallBytes())
	}
	return x
}
