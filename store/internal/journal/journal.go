// Package journal keeps the durable records of a master: in a directory, or in etcd, where it also elects the leader. Package ledger
// defines what they mean.
//
// In etcd, the master compacts the history whenever it has added 128 KiB to it, or an eighth of all that etcd holds
// if that is more. Each compaction goes up to the revision of the one before.
package journal

import "context"

// MaxValue is the size limit of a record.
const MaxValue = 512 << 10

// Change writes a record, or deletes it if Value is nil.
type Change struct {
	Name  string
	Value []byte
}

// Journal stores the records of one pool. Only the master that leads the pool has it open.
type Journal interface {
	// Load returns all records.
	Load(ctx context.Context) (map[string][]byte, error)
	// Apply makes changes durable, in order. After an error, any prefix of them may have been applied, and the next call must begin with
	// the same changes. Once ctx has ended, only Close may be called.
	Apply(ctx context.Context, changes []Change) error
	// Valid reports whether it is certain that no other master has begun to lead.
	Valid() bool
	// Lost returns a channel that is closed when another master may have become the leader.
	Lost() <-chan struct{}
	// Lease returns the etcd lease under which the master leads, or 0 without etcd.
	Lease() int64
	Close() error
}

// exclusive implements Valid, Lost and Lease for a master without standbys, which never loses its leadership.
type exclusive struct{}

func (exclusive) Valid() bool           { return true }
func (exclusive) Lost() <-chan struct{} { return nil }
func (exclusive) Lease() int64          { return 0 }

// None returns a journal that keeps nothing.
func None() Journal { return none{} }

// none is the Journal that None returns.
type none struct{ exclusive }

func (none) Load(context.Context) (map[string][]byte, error) { return nil, nil }
func (none) Apply(context.Context, []Change) error           { return nil }
func (none) Close() error                                    { return nil }
