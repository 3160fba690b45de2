package device

import "errors"

// Key names a registered region and grants access to it. A key is never valid twice: not after Revoke, and not in another
// process. The zero Key is never valid.
type Key struct{ ID, Secret uint64 }

// Access says what peers may do with a region.
type Access uint8

// The access rights. They may be combined.
const (
	RemoteRead Access = 1 << iota
	RemoteWrite
)

// Span is memory to register.
type Span struct {
	Bytes []byte

	// Shared says that Bytes is a shared mapping of the file FD from its start, so that peers on this host can map it too
	// (Remote.Map). The caller keeps FD open until Revoke has returned.
	Shared bool
	FD     int

	// Transient says that the region is revoked as soon as its readers have read it once. Each reader then uses a single RDMA port for the
	// whole region, because pinning it for a second port would take longer than that port saves.
	Transient bool
}

// Registry holds the regions that a process offers to its peers. It is safe for concurrent use. It allocates only when the number of
// regions reaches a new maximum.
type Registry interface {
	// Register makes memory accessible to every peer that knows the key. Regions may overlap.
	Register(Span, Access) (Key, error)
	// Revoke ends all access through a key. When it returns, no write lands in the region any more, and a read that could
	// still see the memory fails with ErrKey. It waits for no peer. An unknown key is ignored.
	Revoke(Key)
}

// Errors of a one-sided request that the owner of the region has refused.
var (
	ErrKey    = errors.New("the key is not valid: the memory was unregistered, or the peer has restarted")
	ErrRange  = errors.New("the range is not inside the registered region")
	ErrAccess = errors.New("the region does not allow this access")
)
