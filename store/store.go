// Package store keeps objects, such as KV blocks and weights, in a pool of memory and disks that its clients contribute.
//
// A master (package master) knows where each object is. Clients move the bytes themselves, with a transfer engine, so over shared
// memory, TCP or RDMA. The pool is a cache: it evicts objects unless they are pinned, and an object is lost with its last replica.
// Within that:
//
//   - A get returns the whole value of the latest completed put, or an error.
//   - A value that was removed or replaced never returns, whatever restarts.
//   - A restart of the master loses nothing.
//
// docs/reference/store.md is the manual.
//
// # Buffers
//
// Bytes move straight between the caller's buffers and the pool. GPU memory goes through pinned host memory in chunks
// of 1 MiB, and is checksummed there. If it is registered, one kernel moves all pieces of a chunk that are aligned to
// 16 bytes and have at most 256 KiB. Other pieces take one copy call each.
//
// # Reads and writes
//
//   - A call waits for the master, for space or for an owner until the deadline of its context. Without a deadline,
//     it waits for Config.Timeout (30 s), and that time starts again whenever the call makes progress. So a large get
//     or a Drain may take much longer.
//   - List and RemoveMatching scan all keys. While other clients look up or put, a scan takes only a third of the
//     master's time.
//   - A read prefers a replica in its own process, then one on its host, then one on another host, and last a disk.
//   - A lease keeps an object in place during a read, and the reader checks afterwards that the lease has held.
//   - The owner verifies a read of a range. The first such read makes it read the whole stripe. It keeps up to 32 MiB
//     of checksums for these reads, outside the memory that it contributes.
//   - The replicas of a put are written in parallel. The space of a writer that was given up is reused only after the
//     owner has changed the access key of that memory.
//   - A client that cannot reach an owner puts its objects elsewhere, until a probe that it repeats every second gets
//     an answer.
//   - A transfer is not repeated while its owner keeps sending bytes, unless one chunk of a few MiB takes 10 minutes.
//   - An overloaded link can look like a failed owner. So if the master still hears from the owner, a put waits up to
//     5 s for its next byte. So does a read that has no other replica.
//   - An owner serves 32 reads from its disks at once. If slow readers take all of those, a further read tries
//     another replica after 4 s, or waits if there is none.
//   - An owner commits its pages only 256 MiB ahead of their use. Calls that come back to back find the master
//     polling; after a pause it must be woken first.
//
// # Concurrent puts of one key
//
// A put that finds another client writing its key waits for at most 2 s, a quarter of its remaining time, or
// PutOptions.SpaceWait, whichever is least. It ignores a put that began more than 2 s ago. A client that has
// uncommitted puts never waits, so two clients cannot wait for each other. A batch first commits its other keys. An
// upsert never waits.
//
// # Errors
//
//   - [ErrTooLarge]: The object and its replicas would not fit even if the pool were empty. That includes a pool
//     whose owners are all drained, or that has none. It is returned at once.
//   - [ErrNoSpace], [ErrQuota]: Nothing could be evicted until the deadline, or until PutOptions.SpaceWait.
//   - [ErrCorrupt]: No replica matches its checksum. The owners check their copies and drop the damaged ones.
//   - [ErrTransfer]: No owner of a stripe could be reached. The text has the last reason.
//   - [ErrUnavailable]: There was no master until the deadline, or its state is an older copy.
//   - [ErrPinsLost]: Close could neither move nor save some hard pins in the client's memory. The text says how many,
//     and why. They are lost unless another owner has a copy, which a client cannot know without a master. A client
//     with its own master and no disk does not report them.
//   - [ErrVersion]: The master speaks another version of the protocol, lacks what the call needs, or is not serry's.
package store

import (
	"errors"
	"time"

	"github.com/serry-project/serry/store/info"
	"github.com/serry-project/serry/store/internal/protocol"
	"github.com/serry-project/serry/store/internal/raw"
)

// Limits. Input beyond them is refused with ErrInvalid.
const (
	MaxKey      = protocol.MaxKey    // the maximum length of a key; a key may contain any bytes, but must not be empty
	MaxObject   = protocol.MaxObject // the maximum size of a value; a value must not be empty
	MaxReplicas = protocol.MaxReplicas
)

// Errors, for errors.Is.
var (
	ErrNotFound  = protocol.ErrNotFound
	ErrExists    = protocol.ErrExists   // a put found an existing value, and left it unchanged
	ErrNoSpace   = protocol.ErrNoSpace  // no space became free before the put's deadline
	ErrTooLarge  = protocol.ErrTooLarge // also returned if no client contributes memory
	ErrQuota     = protocol.ErrQuota
	ErrTenant    = protocol.ErrTenant
	ErrLeased    = protocol.ErrLeased // returned only with RemoveOptions.KeepLeased
	ErrNoSegment = protocol.ErrNoSegment
	ErrInvalid   = protocol.ErrInvalid
	ErrVersion   = protocol.ErrVersion
	ErrCorrupt   = protocol.ErrCorrupt // every replica failed its checksum
	// ErrUnknownDisk is an ErrInvalid for a disk of another pool, or an older copy of one. The disk is left as it is.
	ErrUnknownDisk = protocol.ErrUnknownDisk
	ErrOwned       = raw.ErrOwned // another process owns the block device or DAX device
	// ErrDiskFailed means that the operating system cannot open or write a disk. Other errors of a mount are fixed by changing a setting.
	ErrDiskFailed = errors.New("the disk has failed")

	// ErrUnavailable means that no master answered before the deadline. Nothing was changed, unless the error is also ErrUncertain.
	ErrUnavailable = protocol.ErrUnavailable
	// ErrUncertain accompanies the error of a put or a removal that the master may have applied. It is safe to repeat the call.
	ErrUncertain = protocol.ErrUncertain

	ErrShortBuffer = errors.New("the buffers are smaller than the object")
	ErrTransfer    = errors.New("the data could not be moved") // wraps an error of package transfer
	ErrChanged     = errors.New("the object was replaced, and its lease has ended")
	ErrClosed      = errors.New("the store client was closed")
)

// Item is one key of a batch. A batch is not atomic: each item succeeds or fails by itself. Batch calls return the error of the first item
// that failed.
type Item struct {
	Key string
	// Buffers hold the value, one after the other. They may be any memory; registered memory (Client.Engine) saves system calls,
	// and a copy over RDMA. No buffer is touched after its call has returned.
	Buffers [][]byte
	// Offsets, unless it is nil, gives the offset of each buffer within the object. Only GetBatch and Write accept it.
	Offsets []int64
	// Group, in a put, ties together all objects with the same group: a use of one counts for all, and they are evicted together.
	Group string

	Size int64 // the size of the whole object; set by every call, and the argument of Begin
	Err  error // the item's outcome

	Lease  *Lease  // set by Client.Lease; GetBatch then reads that version without asking the master
	Upload *Upload // set by Begin, and used by Write and Commit
}

// PutOptions modify a put.
type PutOptions struct {
	// Replace makes the put an upsert. Readers get the old value until the new one is complete, so the pool needs room for both.
	Replace bool
	// Replicas is the number of copies in memory, each in a different client and if possible on a different host. The default is the number
	// that the replaced object had, or 1. If there are too few clients, the missing replicas are made when more join.
	Replicas int
	Pin      info.Pin
	PinTime  time.Duration // how long a soft pin lasts after the object's last use (default: master.Config.SoftPinTime)
	// Preferred names the clients (Config.Name) whose memory is used first, as long as it has room.
	Preferred []string
	// SpaceWait, unless it is 0, limits the wait for free space. The call's deadline applies in any case.
	SpaceWait time.Duration
	// DeviceReplicas is the number of copies on different block devices, which are written in the background. The default is the number
	// that the replaced object had, or 0. A pool without a block device refuses the put. With too few, the missing copies are made when
	// more join.
	DeviceReplicas int
}

// RemoveOptions modify a removal.
type RemoveOptions struct {
	// KeepLeased keeps the objects that were looked up within the last master.Config.LeaseTime. Their error is ErrLeased.
	KeepLeased bool
}

// Stats count what one client has done.
type Stats struct {
	Puts, PutBytes uint64
	Gets, GetBytes uint64
	Misses         uint64
	DiskReads      uint64 // stripes that came from a disk
	Failovers      uint64 // stripes that were read again after an error
}
