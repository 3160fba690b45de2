package collectives

import (
	"errors"
	"maps"
	"math"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/wire"
)

// inKey names a part: from which rank, of which operation, in which version.
type inKey struct {
	rank    int
	version uint64
	seq     uint64
	phase   uint8
}

// part is what one remote rank contributes to one operation for us: the call and the bytes. It is retained until every
// member of its version has completed the operation, so that it can be forwarded to one that lacks it.
type part struct {
	h      header
	set    uint64 // digest of the set that its sender has for the version
	length int
	data   []byte // nil: inPlace, or it was not read because its length is wrong

	extents  []byte // where its bytes are, until the driver starts to read them
	attached extent // a block of the sender that it refers to
	reading  bool   // the bytes, or those needed of the block, have not arrived yet
	inPlace  bool   // the bytes were read into the output
}

func (p *part) complete() bool { return p != nil && !p.reading }

// has reports whether the part has brought n bytes.
func (p *part) has(n int) bool { return p.length == n && (p.inPlace || len(p.data) == n) }

// maxPart bounds what one rank may contribute to one operation.
const maxPart = 1 << 40

// Frame takes a frame of this group from the member with this rank. It runs on the mesh's loop.
func (c *Comm) Frame(rank int, f *device.Frame) {
	v := c.cur.Load()
	p := v.peers[rank]
	if p != nil && p.Inc == f.Inc {
		p.completed(f.Completed)
	}
	switch f.Kind {
	case wire.KindData:
		if f.Flags&(flagRequest|flagResponse) == 0 {
			c.deposit(rank, f)
		} else if c.framed != nil && p != nil {
			c.framed.receive(p, f)
		}
	case wire.KindStep:
		c.file(rank, f)
	case wire.KindForward:
		if int(f.Tag) < c.size {
			c.deposit(int(f.Tag), f)
		}
	case wire.KindHold:
		c.mu.Lock()
		if !c.stale(f.Version, f.Seq) {
			c.holds[inKey{rank, f.Version, f.Seq, f.Phase}] = struct{}{}
		}
		c.mu.Unlock()
	case wire.KindNeed:
		c.answer(rank, f)
		return
	}
	c.notify()
}

// stale says that nobody here needs the operation any more: it lies behind a cut of its version.
func (c *Comm) stale(version, seq uint64) bool {
	for v := c.first.Load(); v != nil; v = v.next.Load() {
		if v.Epoch == version {
			n := v.next.Load()
			return n != nil && seq > n.From
		}
	}
	return version < c.first.Load().Epoch
}

func (c *Comm) deposit(rank int, f *device.Frame) {
	done := c.own.done.Load()
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.stale(f.Version, f.Seq) || len(f.Payload) < callBytes {
		return
	}
	if f.Seq > done+uint64(c.cfg.Shape.Depth) {
		return // nobody publishes that before we have completed more: it is no peer of ours that runs this protocol
	}
	k := inKey{rank, f.Version, f.Seq, f.Phase}
	if c.inbox[k] != nil {
		return // forwarded twice
	}
	p := c.spare.part()
	if !p.parse(f, &c.spare) {
		c.spare.put(p)
		return
	}
	if c.inbox[k] = p; p.reading {
		c.described.Add(1)
	}
}

// parse fills an empty part from a frame that has a call, and reports whether the rest is well formed.
func (p *part) parse(f *device.Frame, memory *spare) bool {
	p.set = f.SetDigest
	p.h.get(f.Payload)
	b := f.Payload[callBytes:]
	if f.Flags&flagAttached != 0 {
		if len(b) < extentBytes {
			return false
		}
		p.attached, b = parseExtent(b), b[extentBytes:]
	}
	if f.Flags&flagExtents != 0 {
		p.extents, p.length, p.reading = append(p.extents, b...), extents{list: b}.length(), true
		return p.length > 0
	}
	p.data = memory.get(len(b))
	p.length = copy(p.data, b)
	return true
}

// announced returns the part of a rank for an operation, complete or not.
func (c *Comm) announced(rank int, o *Op) *part {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.inbox[inKey{rank, o.Ver.Epoch, o.Seq, o.Phase}]
}

func (c *Comm) lookup(rank int, v, seq uint64, phase uint8) *part {
	c.mu.Lock()
	defer c.mu.Unlock()
	if p := c.inbox[inKey{rank, v, seq, phase}]; p.complete() {
		return p
	}
	return nil
}

func (c *Comm) holdFrom(rank int, v, seq uint64, phase uint8) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	_, ok := c.holds[inKey{rank, v, seq, phase}]
	return ok
}

// prune drops what lies behind the cut that v begins with, and what belongs to versions that no operation is left in.
func (c *Comm) prune(v *Version) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for k := range c.inbox {
		if c.stale(k.version, k.seq) {
			delete(c.inbox, k)
		}
	}
	maps.DeleteFunc(c.messages, func(k messageKey, _ message) bool { return c.stale(k.version, k.seq) })
	for k := range c.holds {
		if c.stale(k.version, k.seq) {
			delete(c.holds, k)
		}
	}
}

// collect drops what every member of v has completed.
func (c *Comm) collect(v *Version) {
	low := c.own.done.Load()
	for _, p := range v.remotes {
		low = min(low, p.done.Load())
	}
	for _, p := range v.locals {
		if a := p.area.Load(); a != nil {
			low = min(low, a.done.Load())
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for k, p := range c.inbox {
		if k.seq <= low && k.version <= v.Epoch {
			delete(c.inbox, k)
			c.spare.put(p)
		}
	}
	maps.DeleteFunc(c.messages, func(k messageKey, _ message) bool { return k.seq <= low && k.version <= v.Epoch })
	for k := range c.holds {
		if k.seq <= low && k.version <= v.Epoch {
			delete(c.holds, k)
		}
	}
}

// answer forwards the contribution of the rank in f.Tag, if we hold it, to one that lacks it. Only class (a) contributions
// are asked for: they are the same for every receiver.
func (c *Comm) answer(to int, f *device.Frame) {
	r := int(f.Tag)
	if r >= c.size {
		return
	}
	h, data := c.fromInbox(r, f)
	if data == nil && f.Phase != resultPhase {
		h, data = c.fromSlot(r, f)
	}
	if data == nil {
		return
	}
	v := c.cur.Load()
	dst := v.peers[to]
	if dst == nil || dst.Send == nil || !Kind(h.kind).allHoldTheSame() || len(data) > wire.MaxPayload-callBytes {
		return
	}
	b := make([]byte, callBytes+len(data))
	h.put(b)
	copy(b[callBytes:], data)
	out := device.Frame{Payload: b}
	out.Kind, out.Tag, out.Phase = wire.KindForward, uint32(r), f.Phase
	out.Version, out.Seq, out.Total = f.Version, f.Seq, uint64(len(b))
	out.CallDigest = h.digest
	for w := c.first.Load(); w != nil; w = w.next.Load() {
		if w.Epoch == f.Version {
			out.SetDigest = w.digest
		}
	}
	c.send(dst, &out)
}

// fromInbox is a copy of what is retained: its memory may be used again at any time.
func (c *Comm) fromInbox(r int, f *device.Frame) (h header, data []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if p := c.inbox[inKey{r, f.Version, f.Seq, f.Phase}]; p.complete() && len(p.data) == p.length && p.length <= wire.MaxPayload {
		return p.h, append([]byte{}, p.data...)
	}
	return h, nil
}

// fromSlot reads the contribution of a rank of this host, dead or alive, from its slot.
func (c *Comm) fromSlot(r int, f *device.Frame) (h header, data []byte) {
	for v := c.first.Load(); v != nil; v = v.next.Load() {
		if v.Epoch != f.Version {
			continue
		}
		p := v.peers[r]
		a := c.own
		if r != c.cfg.Rank {
			if p == nil || p.Arena == nil {
				return h, nil
			}
			if a, _ = c.bind(p); a == nil {
				return h, nil
			}
		}
		s := &a.slots[c.slotOf(f.Seq, f.Phase)]
		w := s.pub.Load()
		if w>>stampShift != stampOf(f.Version, f.Seq) || w&sealedBit == 0 {
			return h, nil
		}
		h.get(s.call)
		if h.length > uint64(len(s.data)) {
			return h, nil
		}
		data = make([]byte, h.length, h.length+1)
		c.mem.Copy(data, s.data[:h.length])
		if host.Recheck(s.pub) != w {
			return h, nil
		}
		return h, data
	}
	return h, nil
}

// Tell lets the remote members know how far we are, if they do not know and nothing else has told them: they retain what
// we have completed until then. It reports whether there was something to tell.
func (c *Comm) Tell() bool {
	v, done := c.cur.Load(), c.own.done.Load()
	c.mu.Lock()
	due := done > c.told && len(v.remotes) > 0
	c.mu.Unlock()
	if !due {
		return false
	}
	for _, p := range v.remotes {
		f := device.Frame{}
		f.Kind, f.Version, f.Seq = wire.KindDone, v.Epoch, done
		if err := c.send(p, &f); errors.Is(err, device.ErrFull) {
			return true // later, to all of them
		}
	}
	c.mu.Lock()
	c.told = max(c.told, done)
	c.mu.Unlock()
	return true
}

// Departed is called in place of Install for a version without this rank. It reports whether the members of this host that alive
// names (by rank) can no longer read this rank's memory: each has completed an operation of a later version, or has departed too.
func (c *Comm) Departed(cut uint64, alive func(rank int) bool) bool {
	c.own.done.Store(cut + 1)
	for _, p := range c.cur.Load().locals {
		if a, err := find(c.mem, p.Arena, c.cfg.Group, c.cfg.Shape); err == nil && a != nil && alive(p.Rank) && a.done.Load() <= cut {
			return false
		}
	}
	return true
}

// Quit tells the remote members that this rank needs nothing more of a group that has failed, however far it has come. It
// reports whether all could be told; else it is called again.
func (c *Comm) Quit() bool {
	for _, p := range c.cur.Load().remotes {
		f := device.Frame{}
		f.Kind, f.Version = wire.KindDone, c.cur.Load().Epoch
		if err := c.sendDone(p, &f, math.MaxUint64); errors.Is(err, device.ErrFull) {
			return false
		}
	}
	return true
}

// send fills in who we are and sends. An error other than ErrFull is evidence, which the mesh keeps: it is not ours.
func (c *Comm) send(p *peer, f *device.Frame) error { return c.sendDone(p, f, c.own.done.Load()) }

func (c *Comm) sendDone(p *peer, f *device.Frame, done uint64) error {
	f.Group, f.Completed = c.cfg.Group, done
	f.Slot, f.To, f.ToInc = uint16(c.cfg.Slots[c.cfg.Rank]), uint16(p.Slot), p.Inc
	if me := c.cur.Load().peers[c.cfg.Rank]; me != nil {
		f.Inc = me.Inc
	}
	f.Length = uint32(len(f.Payload))
	return p.Send(f)
}
