// Package storeport is what a store's master offers to the publisher of KV events beyond its public API. The publisher lives
// elsewhere because libserry links the master, and must not link ZeroMQ.
package storeport

// Kind is the type of a Change.
type Kind uint8

// The kinds of changes. Stored may be repeated for a key that is already on its tier.
const (
	Stored  Kind = iota // the key can be read from a tier
	Removed             // the key can no longer be read from that tier
	Cleared             // forget all keys of the tenant
)

// Change says where a key can be read. Its slices are valid only during the call that passes it.
type Change struct {
	Kind        Kind
	Disk        bool // the tier is the disk, not memory
	Tenant, Key []byte
}

// Observer gets changes in their order. It runs under the master's lock, so it must neither wait nor call the master.
type Observer func(Change)

// Watch passes a pool's changes to an Observer, beginning with Cleared for each tenant.
type Watch interface {
	// Scan reports some more of the objects that existed when the watch began, and whether all have been reported. It fails once
	// the master no longer leads.
	Scan() (done bool, err error)
	Close()
}

// Open begins a watch on a *master.Master, and fails if that is a standby. Package master sets it.
var Open func(master any, observe Observer) (Watch, error)
