package catalog

import (
	"cmp"
	"math"
	"time"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
)

// Put holds the arguments of protocol.Begin.
type Put struct {
	Hold    uint64
	Options protocol.PutOptions
	Keys    []Key
	Urgency Urgency
	Last    bool // the put cannot wait any longer

	IgnoreRivals bool // it has waited long enough for other puts of its keys

	prompt prompt
}

// Wait says why a put has not begun.
type Wait uint8

// The reasons.
const (
	NoWait    Wait = iota
	Evicting       // space is being freed for it
	Stuck          // nothing can be evicted now
	Mounting       // like Stuck, but a memory segment is mounting; Put.Last does not end this wait
	Contended      // other puts are writing all of its keys (see rivals.go)
)

// Begin reserves space for the keys, and appends the results of protocol.Begin. If the first key has to wait, it appends nothing and
// returns the reason. If a later key has to wait, it and the rest get the status Later, because the earlier ones cannot be evicted before
// they are committed. Keys with a rival get Later too, so that their client commits the others before it waits.
func (c *Catalog) Begin(cl *Client, p *Put, out *codec.Encoder) (wait Wait, round uint64) {
	h := c.Clients.newHold()
	h.replace = p.Options.Replace
	c.placer.prepare(cl, &p.Options)
	var ahead uint64
	for i := range p.Keys {
		ahead += p.Keys[i].Size
	}
	p.prompt = c.prompts.ofPut(cl, p.Keys, ahead)
	start, patient, contended := len(*out), p.mayAwaitRivals(cl), 0
	for i := range p.Keys {
		k, id, status := &p.Keys[i], ref(0), protocol.Later
		if old, o := c.current(cl.tenant.id, k); o != nil && !h.replace {
			c.touch(old)
			round, status = max(round, c.Rounds.show(o)), protocol.Exists
		} else if patient && c.hasRival(cl.tenant.id, k) {
			contended++
		} else if wait == NoWait && len(*out) <= fullResponse {
			id, status, wait = c.reserve(cl.tenant, k, p, ahead)
			if wait == Stuck && status == protocol.NoSpace && c.Owners.mountingMemory() {
				wait = Mounting
			}
			if wait != NoWait && p.prompt != 0 { // the key comes again in another request
				c.prompts.hint(k.Hash, p.prompt)
			}
			switch first := i == contended; {
			case wait == NoWait:
			case first && (!p.Last || wait == Mounting):
				*out = (*out)[:start]
				c.Clients.recycle(h)
				return wait, 0
			case !first && (!p.Last || wait != Stuck):
				status = protocol.Later
			default:
				wait = NoWait
			}
		}
		ahead, h.objects = ahead-k.Size, append(h.objects, id)
		out.U8(uint8(status))
		if id != 0 {
			h.puts++
			c.encodeLayout(c.objects.At(id), reserved, out)
		} else if status != protocol.Later && status != protocol.Exists {
			c.counters.PutsRefused++
		}
	}
	if contended > 0 && contended == len(p.Keys) {
		*out = (*out)[:start]
		c.Clients.recycle(h)
		return Contended, 0
	}
	c.evictor.demanded = c.evictor.demanded || h.puts > 0
	c.evictor.background(2*h.puts + 32)
	c.Clients.keep(cl, p.Hold, h, h.puts == 0)
	return NoWait, round
}

// CountWait counts a put that has to wait.
func (c *Catalog) CountWait(reason Wait) {
	if reason == Contended {
		c.counters.PutsContended++
	} else {
		c.counters.PutsWaited++
	}
}

// reserve returns a new object with its space, or why there is none. ahead is the bytes that the rest of the batch will need.
func (c *Catalog) reserve(t *tenant, k *Key, p *Put, ahead uint64) (ref, protocol.Status, Wait) {
	wanted, pin, pinTime := p.Options.Replicas, p.Options.Pin, uint32(min((p.Options.PinTime+time.Second-1)/time.Second, math.MaxUint32))
	onDevices := p.Options.DeviceReplicas
	if onDevices > 0 {
		if status := c.admitToDevices(t, k); status != protocol.OK {
			return 0, status, NoWait
		}
	}
	if _, old := c.find(t.id, k); old != nil {
		onDevices = cmp.Or(onDevices, old.onDevices)
		wanted = cmp.Or(wanted, old.wanted)
		if pin == info.KeepPin {
			pin, pinTime = old.pin, cmp.Or(pinTime, old.pinTime)
		}
	}
	wanted = max(wanted, 1)
	need := c.placer.need(k.Size, wanted)
	if status, wait := c.admit(t, k, need, p.Urgency); status != protocol.OK {
		return 0, status, wait
	}
	id, o := c.newObject(t.id, k)
	o.state, o.size, o.group, o.wanted, o.pin = writing, k.Size, k.Group, wanted, cmp.Or(pin, info.NoPin)
	o.onDevices = onDevices
	o.join(p.prompt)
	o.pinTime = cmp.Or(pinTime, uint32(min((c.policy.SoftPinTime+time.Second-1)/time.Second, math.MaxUint32)))
	short, placed := c.placer.place(id, need, false)
	evicting := !placed && c.yieldExtras(&c.placer.request, k.Size, false) == afterDrops
	if !placed && !evicting && short.segment != nil {
		short.bytes = max(short.bytes, min(ahead, c.evictor.batchBytes()))
		evicting = c.evictor.makeRoom(short, p.Urgency)
	}
	if !placed && !evicting && wanted > 1 && p.Urgency >= Force { // accept fewer replicas if an owner can evict nothing
		_, placed = c.placer.place(id, k.Size, true)
	}
	if placed {
		o.used = c.now
		c.insert(id) // so that later puts of the key find it
		return id, protocol.OK, NoWait
	}
	c.freeObject(id)
	if evicting {
		return 0, protocol.NoSpace, Evicting
	}
	return 0, protocol.NoSpace, Stuck
}

// admit checks the limits of the pool and the tenant, and evicts to stay within them.
func (c *Catalog) admit(t *tenant, k *Key, need uint64, u Urgency) (protocol.Status, Wait) {
	quota := c.quota(t)
	switch capacity, _, unpinned := c.placer.totals(); {
	case quota == 0 && c.policy.StrictTenants:
		return protocol.Tenant, NoWait
	case quota > 0 && need > quota:
		return protocol.Quota, NoWait
	case need > capacity && need > capacity+c.Owners.absentMemory():
		return protocol.TooLarge, NoWait
	case k.Size > unpinned, c.counts.objects >= c.policy.MaxObjects && !c.evictor.dropOldest():
		return protocol.NoSpace, Stuck
	}
	excess := func() uint64 {
		used := t.used + need
		if _, old := c.find(t.id, k); old != nil && old.flags&inMemory != 0 {
			used -= old.size * uint64(c.coverage(old, live).memory)
		}
		return used - min(used, quota)
	}
	if quota > 0 && excess() > 0 {
		c.evictor.fromTenant(t, excess(), u, false)
		if excess() > 0 {
			return protocol.Quota, Stuck
		}
	}
	return protocol.OK, NoWait
}

// put returns the hold and the object of an open put. The object is 0 if there is none.
func (cl *Client) put(hold uint64, position uint32) (*hold, ref) {
	if h := cl.holds[hold]; h != nil && h.puts > 0 && int(position) < len(h.objects) {
		return h, h.objects[position]
	}
	return nil, 0
}

// Refresh appends the result of protocol.Refresh, and reports whether the put can still succeed.
func (c *Catalog) Refresh(cl *Client, hold uint64, position uint32, out *codec.Encoder) bool {
	_, id := cl.put(hold, position)
	if id == 0 {
		return false
	}
	if len(c.Owners.leaving) > 0 {
		c.purge(id)
	}
	o := c.objects.At(id)
	c.encodeLayout(o, reserved, out)
	return c.coverage(o, reserved).memory > 0
}

// Ending is one element of a protocol.Commit request, and its result.
type Ending struct {
	Position  uint32
	Action    protocol.Action
	Checksums []uint32

	Status protocol.Status // the result
	Marks  []Mark          // the object survives a crash of the master once these are reached
}

// Commit ends a put. It returns the round to wait for before its result is sent, or 0.
func (c *Catalog) Commit(cl *Client, hold uint64, e *Ending) (round uint64) {
	h, id := cl.put(hold, e.Position)
	e.Status, e.Marks = protocol.OK, e.Marks[:0]
	if id == 0 {
		e.Status = protocol.Unavailable
		return 0
	}
	replace := h.replace
	h.objects[e.Position], h.puts = 0, h.puts-1
	cl.puts--
	if h.puts == 0 {
		c.Clients.end(cl, hold)
	}
	if len(c.Owners.leaving) > 0 {
		c.purge(id)
	}
	o := c.objects.At(id)
	k := Key{Bytes: c.key(o), Hash: o.hash}
	switch _, old := c.current(o.tenant, &k); {
	case e.Action == protocol.Abandon:
		c.abandon(id)
		return 0
	case e.Action == protocol.Abort:
	case len(e.Checksums) != o.shape().Stripes():
		e.Status = protocol.Invalid
	case old != nil && !replace:
		e.Status, round = protocol.Exists, c.Rounds.show(old)
	case c.coverage(o, reserved).memory == 0:
		e.Status = protocol.NoSegment
	default:
		return c.install(id, &k, e)
	}
	for rid := range c.replicasOf(o) {
		c.release(rid)
	}
	c.freeObject(id)
	return round
}

func (c *Catalog) install(id ref, k *Key, e *Ending) uint64 {
	o, how := c.objects.At(id), replacing
	if o.pin == info.HardPin {
		how = pinning
	}
	o.version = c.ledger.NextVersion()
	o.round, o.state, o.used = c.Rounds.supersede(o.tenant, k, o.version, how), partial, c.now
	c.reuse.notePut(o, c.counts.objects)
	c.groups.join(&c.index, id)
	for rid, r := range c.replicasOf(o) {
		r.checksum = e.Checksums[r.index]
		c.publish(rid)
		w := c.segmentOf(r).owner
		if len(c.Rounds.next.replaced) > 0 {
			c.Rounds.next.await(c, w)
		}
		if o.pin == info.HardPin || c.policy.BufferedSinks || w.queued-w.confirmed > window {
			e.Marks = append(e.Marks, Mark{w, c.Owners.mark(w), o.pin == info.HardPin})
		}
	}
	c.classify(id, o)
	if o.peers.next != 0 {
		c.touch(o.peers.prev)
	}
	c.counters.Puts, c.counters.PutBytes = c.counters.Puts+1, c.counters.PutBytes+o.size
	c.copier.notePut(id, o)
	return o.round
}

// abandon ends a put whose writer may still write. Its space is freed once the access keys of its segments have been replaced.
func (c *Catalog) abandon(id ref) {
	o := c.objects.At(id)
	o.state = dead
	for rid, r := range c.replicasOf(o) {
		c.setState(rid, quarantined)
		c.Owners.fence(c.segmentOf(r), rid)
	}
	c.counters.PutsFenced++
	c.update(id)
}
