package ledger

import (
	"fmt"
	"slices"

	"github.com/serry-project/serry/internal/base/codec"
	"github.com/serry-project/serry/store/internal/journal"
)

const (
	// batchSize is the most tombstones in a record.
	batchSize = 256
	// A record with fewer than smallBatch tombstones is rewritten to take the next ones too. That balances the number of records against
	// the size of the writes, each of which stays in etcd's history.
	smallBatch = 16
)

// tombstone is the latest removal of a key, with the serial of the batch that stores it.
type tombstone struct {
	version uint64 // all versions below this one are removed
	batch   uint64
}

// batch is the tombstones of one journal record. Each entry is a key hash and a version.
type batch struct {
	serial  uint64
	stamp   uint64 // the stamp of its newest tombstone
	entries [][2]uint64
	dirty   bool
}

func (b *batch) closed() bool {
	return len(b.entries) >= batchSize || !b.dirty && len(b.entries) >= smallBatch
}

// tombstones holds all tombstones, both by key hash and in the batches in which they are stored.
type tombstones struct {
	byHash  map[uint64]tombstone
	batches []*batch // oldest first
	count   int
}

func tombstoneName(serial uint64) string { return fmt.Sprintf("%s%016x", tombstonePrefix, serial) }

func (t *tombstones) add(hash, version, stamp uint64) {
	if n := len(t.batches); n == 0 || t.batches[n-1].closed() {
		t.batches = append(t.batches, &batch{serial: stamp})
	}
	b := t.batches[len(t.batches)-1]
	b.stamp, b.dirty = stamp, true
	t.insert(b, hash, version)
}

func (t *tombstones) insert(b *batch, hash, version uint64) {
	if t.byHash == nil {
		t.byHash = map[uint64]tombstone{}
	}
	version = max(version, t.byHash[hash].version)
	t.byHash[hash], b.entries = tombstone{version, b.serial}, append(b.entries, [2]uint64{hash, version})
	t.count++
}

// dropThrough removes the batches up to a stamp, and returns their serials.
func (t *tombstones) dropThrough(stamp uint64) (serials []uint64) {
	for len(t.batches) > 0 && t.batches[0].stamp <= stamp {
		b := t.batches[0]
		for _, e := range b.entries {
			if t.byHash[e[0]].batch == b.serial {
				delete(t.byHash, e[0])
			}
		}
		serials, t.batches, t.count = append(serials, b.serial), t.batches[1:], t.count-len(b.entries)
	}
	if t.count == 0 {
		t.byHash, t.batches = nil, nil
	}
	return serials
}

func (t *tombstones) dirty() bool { return len(t.batches) > 0 && t.batches[len(t.batches)-1].dirty }

func (t *tombstones) encodeDirty(changes []journal.Change) []journal.Change {
	for _, b := range slices.Backward(t.batches) {
		if !b.dirty {
			break
		}
		changes, b.dirty = append(changes, b.record()), false
	}
	return changes
}

// record returns the change that writes a batch, or deletes one that is empty.
func (b *batch) record() journal.Change {
	var e codec.Encoder
	if len(b.entries) > 0 {
		e.U64(b.stamp)
	}
	for _, entry := range b.entries {
		e.U64(entry[0])
		e.U64(entry[1])
	}
	return journal.Change{Name: tombstoneName(b.serial), Value: e}
}

// after counts the tombstones that were left after a stamp.
func (t *tombstones) after(stamp uint64) (n int) {
	for _, b := range t.batches {
		if b.stamp > stamp {
			n += len(b.entries)
		}
	}
	return n
}

// compact removes tombstones from the batches up to a stamp: those that a later one supersedes, and those for which keep returns false. It
// appends the journal changes, starting with any unwritten tombstones, so that a superseding one is stored first.
func (t *tombstones) compact(changes []journal.Change, stamp uint64, keep func(hash uint64) bool) []journal.Change {
	changes = t.encodeDirty(changes)
	for _, b := range t.batches {
		if b.stamp > stamp {
			break
		}
		before := len(b.entries)
		b.entries = slices.DeleteFunc(b.entries, func(e [2]uint64) bool {
			if t.byHash[e[0]] != (tombstone{e[1], b.serial}) {
				return true
			}
			if keep(e[0]) {
				return false
			}
			delete(t.byHash, e[0])
			return true
		})
		if len(b.entries) < before {
			b.entries, t.count, changes = slices.Clone(b.entries), t.count-before+len(b.entries), append(changes, b.record())
		}
	}
	t.batches = slices.DeleteFunc(t.batches, func(b *batch) bool { return len(b.entries) == 0 })
	return changes
}

// decode adds a stored batch, and reports whether it was well-formed. Batches must be added in the order of their serials.
func (t *tombstones) decode(serial uint64, value []byte) bool {
	d := codec.Decoder{Rest: value}
	b := &batch{serial: serial, stamp: d.U64()}
	for len(d.Rest) > 0 && !d.Bad {
		t.insert(b, d.U64(), d.U64())
	}
	t.batches = append(t.batches, b)
	return d.Complete()
}
