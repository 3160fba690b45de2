package catalog

import "time"

// Engines that share a prompt often save it at the same moment. A put that replaces nothing would write its
// bytes in vain if a running put of its key, its rival, commits first. So it waits for that one, and then
// finds the key stored, or writes it after all.

// RivalTime is how long after its Begin a put is worth waiting for. Its writer may have stopped.
const RivalTime = 2 * time.Second

// mayAwaitRivals reports whether a put may wait for others. One whose client has uncommitted keys may not, because
// others may be waiting for those. The master cannot tell which of a client's requests belong to one call.
func (p *Put) mayAwaitRivals(cl *Client) bool {
	impatient := p.IgnoreRivals || p.Last
	return !p.Options.Replace && !impatient && cl.puts == 0
}

// hasRival reports whether a put of the key has begun within RivalTime, and has not ended.
func (c *Catalog) hasRival(tenant uint16, k *Key) bool {
	for id := *c.bucket(k.Hash); id != 0; id = c.objects.At(id).chain {
		if o := c.objects.At(id); o.state == writing && c.is(o, tenant, k) && c.now-o.used < RivalTime {
			return true
		}
	}
	return false
}

// AwaitsRival reports whether a put for which Begin has returned Contended must still wait.
func (c *Catalog) AwaitsRival(cl *Client, p *Put) bool {
	_, stored := c.find(cl.tenant.id, &p.Keys[0])
	return stored == nil && p.mayAwaitRivals(cl) && c.hasRival(cl.tenant.id, &p.Keys[0])
}
