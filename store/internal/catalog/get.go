package catalog

import (
	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/internal/protocol"
)

// Once a response exceeds fullResponse bytes, the remaining keys get the status Later.
const fullResponse = 1 << 20

// Exist appends the results of protocol.Exist. Like the other requests, it returns the round to wait for before they are sent, or 0.
func (c *Catalog) Exist(cl *Client, keys []Key, probe bool, out *codec.Encoder) (round uint64) {
	l := &cl.lookup
	c.prompts.beginRequest(l)
	for i := range keys {
		id, o := c.current(cl.tenant.id, &keys[i])
		if o == nil || c.Owners.anySilent && !c.reachable(o) {
			c.counters.ExistsMisses++
			c.prompts.noteMiss(l, &keys[i])
			out.U8(uint8(protocol.NotFound))
			out.U64(0)
			continue
		}
		round = max(round, c.Rounds.show(o))
		if !probe {
			o.leased, o.flags = c.now+c.policy.LeaseTime, o.flags|promised
			c.touch(id)
		}
		c.counters.ExistsHits++
		if !l.missed {
			c.counters.UsableHits++
		}
		c.prompts.noteHit(l, id, o)
		out.U8(uint8(protocol.OK))
		out.U64(o.size)
	}
	c.prompts.endRequest(cl, l, keys)
	return round
}

// Promote starts to copy into memory the objects that are only on a disk, in the order in which keys lists them.
func (c *Catalog) Promote(cl *Client, keys []Key) {
	for i := range keys {
		if id, o := c.current(cl.tenant.id, &keys[i]); o != nil && o.flags&inMemory == 0 {
			o.flags |= promoted
			c.copier.restores.push(id, o)
		}
	}
	c.copier.pump()
}

// reachable reports whether every stripe of an object has a live replica whose owner is not silent.
func (c *Catalog) reachable(o *object) bool {
	stripes := uint32(0)
	for _, r := range c.replicasOf(o) {
		if r.index == stripes && r.state == live && !c.segmentOf(r).owner.silent {
			stripes++
		}
	}
	return int(stripes) == o.shape().Stripes()
}

// Lookup appends the results of protocol.Lookup.
func (c *Catalog) Lookup(cl *Client, hold uint64, keys []Key, out *codec.Encoder) (round uint64) {
	h := c.Clients.newHold()
	c.lookups++
	h.lookup = c.lookups
	for i := range keys {
		if len(*out) > fullResponse {
			out.U8(uint8(protocol.Later))
			continue
		}
		id, o := c.current(cl.tenant.id, &keys[i])
		if o == nil {
			c.counters.Misses++
			out.U8(uint8(protocol.NotFound))
			continue
		}
		round, h.objects = max(round, c.Rounds.show(o)), append(h.objects, id)
		c.addReader(id, o)
		o.leased, o.flags = c.now+c.policy.LeaseTime, o.flags&^promised
		c.reuse.noteGet(o)
		c.touch(id)
		if o.flags&inMemory != 0 {
			c.counters.MemoryHits++
		} else {
			c.counters.DiskHits++
			c.copier.noteDiskHit(id, o)
		}
		out.U8(uint8(protocol.OK))
		c.encodeLayout(o, live, out)
		if o.flags&inMemory != 0 {
			c.spreader.noteGet(id, o, c.layout.Locations)
		}
	}
	c.spreader.pump()
	c.Clients.keep(cl, hold, h, len(h.objects) == 0)
	return round
}

func (c *Catalog) location(r *replica) protocol.Location {
	s := c.segmentOf(r)
	return protocol.Location{Segment: r.segment, Index: r.index, Checksum: r.checksum, Silent: s.owner.silent, Key: s.key, Offset: r.offset()}
}

func (c *Catalog) encodeLayout(o *object, state replicaState, out *codec.Encoder) {
	l := &c.layout
	l.Version, l.Shape, l.Locations = o.version, o.shape(), l.Locations[:0]
	for _, r := range c.replicasOf(o) {
		if r.state == state {
			l.Locations = append(l.Locations, c.location(r))
		}
	}
	l.Encode(out)
}

// Suspect asks the owner of a replica to verify it, after a reader has found a wrong checksum.
func (c *Catalog) Suspect(number uint32, piece protocol.PieceID) {
	if s := c.Owners.find(number); s != nil {
		m := c.Owners.message(protocol.Verify, s)
		m.Piece.PieceID = piece
		c.Owners.send(s.owner, m)
	}
}
