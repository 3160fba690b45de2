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
	// A record with fewer than smallBatch tombstones is written again with the next ones. That keeps both the records few and the
	// writes small, each of which stays in etcd's history.
	smallBatch = 16
)

type tombstone struct {
	version uint64 // lower ones are removed
	batch   uint64
}

type batch struct {
	serial  uint64
	stamp   uint64 // of its last tombstone
	entries [][2]uint64
	dirty   bool
}

func (b *batch) closed() bool {
	return len(b.entries) >= batchSize || !b.dirty && len(b.entries) >= smallBatch
}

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
		var e codec.Encoder
		e.U64(b.stamp)
		for _, entry := range b.entries {
			e.U64(entry[0])
			e.U64(entry[1])
		}
		changes, b.dirty = append(changes, journal.Change{Name: tombstoneName(b.serial), Value: e}), false
	}
	return changes
}

// decode adds a stored batch. They come in the order of their serials.
func (t *tombstones) decode(serial uint64, value []byte) bool {
	d := codec.Decoder{Rest: value}
	b := &batch{serial: serial, stamp: d.U64()}
	for len(d.Rest) > 0 && !d.Bad {
		t.insert(b, d.U64(), d.U64())
	}
	t.batches = append(t.batches, b)
	return d.Complete()
}
