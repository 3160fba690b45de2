package catalog

import (
	"slices"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/ledger"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/space"
)

// report is the master's state for a mounting segment whose owner is listing its pieces.
type report struct {
	last     uint64 // the version of the last piece
	unsorted bool   // the pieces have not come in the order of their versions
	drops    info.MountDrops
}

func (r *report) countDrop(removed, stale bool) {
	switch {
	case removed:
		r.drops.Removed++
	case stale:
		r.drops.Unknown++
	default:
		r.drops.Surplus++
	}
}

// Dropped counts the copies that one mount has kept and dropped, for the log.
type Dropped struct {
	Name, Path string
	ID         protocol.ID
	Kept       int
	info.MountDrops
}

// endReport counts what was dropped from a segment whose report has ended, or was cut short.
func (x *Owners) endReport(s *segment) {
	drops, total := s.report.drops, &x.c.counters.MountDrops
	if drops != (info.MountDrops{}) {
		total.Removed, total.Unknown = total.Removed+drops.Removed, total.Unknown+drops.Unknown
		total.Surplus, total.Invalid = total.Surplus+drops.Surplus, total.Invalid+drops.Invalid
		x.dropped = append(x.dropped, Dropped{s.Name, s.Path, s.ID, s.copies(), drops})
	}
	s.report = report{}
}

// Dropped returns the mounts that have dropped something since the last call.
func (x *Owners) Dropped() (mounts []Dropped) {
	mounts, x.dropped = x.dropped, nil
	return mounts
}

// Recovering reports whether a new master serves no calls yet, because it is waiting for the owners of its predecessor. It stays true for a
// master whose state is stale.
func (x *Owners) Recovering() bool { return x.awaited != nil || x.stale != nil }

// checkRecovery ends the wait for the owners once all have mounted or time is up. It then sets x.recovered as soon as no segment is
// mounting.
func (x *Owners) checkRecovery() {
	if x.awaited != nil && (len(x.awaited) == 0 || x.c.now >= min(recoveryTime, x.c.policy.ClientTTL)) {
		x.awaited = nil
		x.tellRevision(len(x.mounted))
	}
	x.recovered = x.recovered || x.awaited == nil && !slices.ContainsFunc(x.mounted, (*segment).mounting)
}

// progress describes a recovery that has not ended.
func (x *Owners) progress() *info.Recovery {
	p := &info.Recovery{Segments: len(x.mounted), Copies: x.reported}
	for _, s := range x.mounted {
		if !s.mounting() {
			p.Mounted++
		}
	}
	for s := range x.awaited {
		if x.away(s) {
			p.Segments++
		}
	}
	return p
}

// mountingMemory reports whether memory will take objects as soon as its owner has reported what it holds.
func (x *Owners) mountingMemory() bool {
	return slices.ContainsFunc(x.mounted, func(s *segment) bool { return !s.Disk && s.mounting() && s.draining == 0 && !s.owner.silent })
}

// adopt adds a piece that a mounting segment holds to the index, and drops it if it is out of date.
//
// The owners may have two versions of a key, if a master stopped in the middle of a replacement. No client has seen that replacement
// succeed, so either version may win. The higher one does once it is complete.
func (c *Catalog) adopt(s *segment, p *protocol.Piece) error {
	if c.ledger.LacksVersion(p.Version) {
		c.Owners.foundStale(s.owner, s.Name)
		return nil
	}
	c.Owners.reported++
	t, err := c.tenant(p.Tenant)
	if err != nil {
		return err
	}
	if !s.Disk && !s.space.Claim(p.Offset, p.Bytes()) {
		m := c.Owners.message(protocol.Drop, s)
		m.Piece.PieceID = p.PieceID
		c.Owners.send(s.owner, m)
		s.report.drops.Invalid++
		return nil
	}
	k := Key{Bytes: p.Key, Hash: ledger.KeyHash(t.hash, p.Key)}
	_, current := c.current(t.id, &k)
	removed := c.ledger.Stale(s.Segment, k.Hash, p) || current != nil && current.version > p.Version
	stale := removed || !c.ledger.Covers(s.Segment, k.Hash)
	id, o := c.findVersion(t, &k, p.Version)
	if o == nil || stale || o.shape() != p.Shape {
		id, o = c.newObject(t.id, &k)
		o.version, o.size, o.stripe, o.group, o.pin, o.pinTime = p.Version, p.Size, uint32(p.Stripe), p.Group, p.Pin, p.PinSeconds
		o.state, o.used, o.leased, o.flags = dead, min(c.ages.of(p.Version), c.now), c.now, adopted
		o.join(s.owner.prompt)
		if !stale {
			o.state = partial
			c.groups.join(&c.index, id)
		}
		c.insert(id)
	}
	o.wanted, o.onDevices = max(o.wanted, p.Replicas), max(o.onDevices, p.DeviceReplicas)
	surplus := !s.Disk && !c.Owners.Recovering() && c.census(o, p.Index).live >= int(o.wanted)
	extra := !s.Disk && c.Owners.Recovering() && c.ordinary(o.replicas, p.Index) >= int(o.wanted)
	rid, r := c.newReplica(id, p.Index)
	r.segment, r.checksum, r.extra = s.number, p.Checksum, extra
	if !s.Disk {
		r.unit = uint32(p.Offset / space.Align)
	}
	if stale || surplus {
		s.report.countDrop(removed, stale)
		c.drop(rid)
		if !stale { // the piece may have raised the wanted number, which an extra then fills
			c.classify(id, o)
		}
		return nil
	}
	s.report.unsorted, s.report.last = s.report.unsorted || p.Version < s.report.last, p.Version
	t.unsorted = t.unsorted || !s.Disk
	c.setState(rid, live)
	c.classify(id, o)
	c.spreadReported(o, p.Index)
	if p.Replaces || s.Disk && p.AlwaysSaved() {
		o.flags |= mayHaveOlder
	}
	if o.state == complete && current != nil && current != o {
		o.flags |= mayHaveOlder
		c.Rounds.show(o)
	}
	return nil
}

func (c *Catalog) findVersion(t *tenant, k *Key, version uint64) (ref, *object) {
	for id := *c.bucket(k.Hash); id != 0; id = c.objects.At(id).chain {
		if o := c.objects.At(id); o.version == version && o.stored() && c.is(o, t.id, k) {
			return id, o
		}
	}
	return 0, nil
}

// dropDamaged drops a replica that its owner has found corrupt. The object is restored from the others, or lost.
func (c *Catalog) dropDamaged(s *segment, p *protocol.Piece) {
	t := c.byName[string(p.Tenant)]
	if t == nil {
		return
	}
	id, o := c.findVersion(t, &Key{Bytes: p.Key, Hash: ledger.KeyHash(t.hash, p.Key)}, p.Version)
	if o == nil {
		return
	}
	for rid, r := range c.replicasOf(o) {
		if r.segment == s.number && r.index == p.Index && r.state == live {
			c.counters.CorruptCopies++
			c.drop(rid)
		}
	}
	c.update(id)
	if o.state == partial && !c.ledger.MayHold(o.hash) {
		c.discard(id)
	} else if o.state == complete && s.Disk {
		c.copier.notePut(id, o)
	}
}
