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
	MaxKey      = protocol.MaxKey    // bytes of a key, which may be any bytes but not none
	MaxObject   = protocol.MaxObject // bytes of a value, which has at least one
	MaxReplicas = protocol.MaxReplicas
)

// Errors, for errors.Is.
var (
	ErrNotFound  = protocol.ErrNotFound
	ErrExists    = protocol.ErrExists   // a put has left the existing value as it is
	ErrNoSpace   = protocol.ErrNoSpace  // until the put's deadline
	ErrTooLarge  = protocol.ErrTooLarge // also if no client contributes memory
	ErrQuota     = protocol.ErrQuota
	ErrTenant    = protocol.ErrTenant
	ErrLeased    = protocol.ErrLeased // only with RemoveOptions.KeepLeased
	ErrNoSegment = protocol.ErrNoSegment
	ErrInvalid   = protocol.ErrInvalid
	ErrVersion   = protocol.ErrVersion
	ErrCorrupt   = protocol.ErrCorrupt // in every replica
	// ErrUnknownDisk is an ErrInvalid for a disk of another pool, or an older copy of one. The disk is left as it is.
	ErrUnknownDisk = protocol.ErrUnknownDisk
	ErrOwned       = raw.ErrOwned // of a block device or a DAX device
	// ErrDiskFailed says that the operating system cannot open or write a disk. Any other error of a mount needs another setting.
	ErrDiskFailed = errors.New("the disk has failed")

	ErrUnavailable = protocol.ErrUnavailable // until the call's deadline; nothing was changed, unless ErrUncertain comes with it
	// ErrUncertain accompanies the error of a put or a removal that the master may have applied. It is safe to repeat the call.
	ErrUncertain = protocol.ErrUncertain

	ErrShortBuffer = errors.New("the buffers are smaller than the object")
	ErrTransfer    = errors.New("the data could not be moved") // it accompanies an error of package transfer
	ErrChanged     = errors.New("the object was replaced, and its lease has ended")
	ErrClosed      = errors.New("the store client was closed")
)

// Item is one key of a batch. A batch is not atomic: each item succeeds or fails by itself. The calls return the error of the first item
// that has one.
type Item struct {
	Key string
	// Buffers hold the value, one after the other. They may be any memory; registered memory (Client.Engine) saves system calls,
	// and a copy over RDMA. No buffer is touched after its call has returned.
	Buffers [][]byte
	// Offsets, unless it is nil, has the place of each buffer in the object. It is for GetBatch and Write.
	Offsets []int64
	// Group makes the objects of a put count as used, and be evicted, together with all others that have this group.
	Group string

	Size int64 // of the whole object; a result of every call, and the argument of Begin
	Err  error // the item's outcome

	Lease  *Lease  // a result of Client.Lease; GetBatch then reads that version without asking the master
	Upload *Upload // a result of Begin, for Write and Commit
}

// PutOptions modify a put.
type PutOptions struct {
	// Replace makes the put an upsert. Readers get the old value until the new one is complete, so the pool needs room for both.
	Replace bool
	// Replicas is the number of copies in memory, each with another client and if possible on another host. The default is that of
	// the replaced object, or 1. If there are too few clients, the missing replicas are made when others come.
	Replicas int
	Pin      info.Pin
	PinTime  time.Duration // how long a soft pin lasts after the object's last use (default: master.Config.SoftPinTime)
	// Preferred names the clients (Config.Name) whose memory is used first, as long as it has room.
	Preferred []string
	// SpaceWait limits the wait for space, if it ends before the call's deadline.
	SpaceWait time.Duration
	// DeviceReplicas asks for copies on so many different block devices, which are written in the background. The default is that of the
	// replaced object, or 0. A pool without such a device refuses the put. With too few, the missing copies are made when others come.
	DeviceReplicas int
}

// RemoveOptions modify a removal.
type RemoveOptions struct {
	// KeepLeased spares the objects that were looked up within master.Config.LeaseTime. Their error is ErrLeased.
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
