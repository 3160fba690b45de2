// Package transfer reads and writes the memory of other processes, which need not belong to a common group. It is meant for moving
// KV blocks and weights between inference servers.
//
// A process opens an [Engine] and registers memory, which yields a [Key]. A peer that has the key connects by name or address and
// submits batches of reads and writes. The owner's program takes no part in them. Within a host the bytes move in one copy, and
// between hosts over RDMA if both have it, else over TCP on every interface that the owner listens on. Regions and local memory may be
// on a GPU (package device/cuda). Neither RDMA nor the GPU path has run on real hardware.
//
// Completion can be trusted:
//
//   - Success means that all bytes are in their destination, and that no duplicate of them can arrive later.
//   - After an error, local memory is not touched again. If a write may still reach the peer, the error wraps [ErrMayLand].
//     A peer that was paused or cut off discards the rest of such a write, except for a small window that the manual states.
//   - After [Engine.Unregister] returns, nothing lands in that memory.
//   - A key of a restarted peer or of memory that was unregistered gives an error, never another owner's bytes.
//
// docs/reference/transfer.md is the manual.
//
// # Errors
//
//   - [ErrKey], [ErrRange], [ErrAccess]: The key is stale or wrong; a range is not inside one region; the region is
//     read-only. The text names the request. No byte of that request has moved, unless the key was revoked meanwhile.
//   - [ErrPeerLost]: Nothing listens at the address, the name is not published, or the process has ended.
//   - [ErrUnreachable]: There is no route to the peer, or the metadata service does not answer.
//   - [ErrTimeout]: The peer is stopped, or the network drops its packets. The text has the last error of each path.
//
// # Failed writes
//
// A target stops a write when the initiator has closed the connection. A partition hides that, so a write over a
// network also expires at the target: at the batch's timeout, or after 3 s without progress. An expired write that
// has not failed is sent again.
//
// # Within a host
//
//   - A peer drops its mapping of memory from [Alloc] when the region is unregistered, the memory is freed, or its
//     owner dies.
//   - Where the kernel refuses reads of other processes, as between containers, reads still use that mapping, and
//     writes take two copies. They pass through a ring of 1 MiB for each direction of a connection.
//   - GPU memory passes through two shareable buffers of 8 MiB on the GPU that has the bytes. A pair that cannot map
//     its buffers takes another route, and tries again after 30 s.
//   - A process writes only its own GPU memory, and maps only memory that outlives its owner. So a dead peer causes
//     no CUDA error.
//
// # Names
//
// Connect looks a cached name up again once a second, so it follows a successor.
//
// # Paths
//
// Over TCP, each path has from 2 to 16 connections, which are opened on demand. A path that makes no progress for 0.4
// s while another works is abandoned without an error, and tried again later. A connection holds only a few
// milliseconds of data, so a small batch does not wait behind a large one.
package transfer

import (
	"errors"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/transport/peernet"
)

// Key names a registered region and grants access to it. Send its two numbers to peers by any means, or list the region
// (RegionOptions.Listed).
//
//	type Key struct{ ID, Secret uint64 }
type Key = device.Key

// Request is one read or write.
//
//	type Request struct {
//		Op     Op     // the zero value is Read, which overwrites Local
//		Key    Key    // of the peer's region
//		Offset uint64 // in that region
//		Local  []byte // its length is that of the request
//	}
type Request = device.Request

// Op is the direction of a Request.
type Op = device.Op

// The directions.
const (
	Read  = device.Read
	Write = device.Write
)

// Limits. Input beyond them is refused with ErrInvalid.
const (
	MaxBatch        = 1 << 20 // requests in a batch
	MaxNotification = 1 << 20 // bytes of a notification
	MaxName         = 255     // bytes of the name of an engine or a region
)

// Errors, for errors.Is.
var (
	ErrKey    = device.ErrKey    // the key is stale or wrong
	ErrRange  = device.ErrRange  // a local or remote range is not inside one registered region
	ErrAccess = device.ErrAccess // a write to a read-only region
	// ErrMayLand is wrapped together with another error, and means that a failed write may still take effect. Its destination may change
	// until the peer unregisters it, or until a later write to the same Peer has succeeded.
	ErrMayLand = device.ErrMayLand

	ErrPeerLost    = errors.New("the peer is not running")
	ErrUnreachable = errors.New("the peer or the metadata service cannot be reached")
	ErrSecret      = peernet.ErrSecret // the peer has another secret, or only one side has one
	ErrTimeout     = errors.New("timed out")
	ErrCanceled    = errors.New("canceled")
	ErrClosed      = errors.New("the transfer engine or the peer was closed")
	ErrProtocol    = peernet.ErrProtocol // something other than serry listens at the address
	ErrNameTaken   = errors.New("the name is in use")
	ErrInvalid     = errors.New("invalid argument")
)

// The RPC methods that engines call on each other.
const (
	methodPing uint16 = iota + 1
	methodRegions
	methodNotify
	methodPort
	methodAge
)

// classified makes an error match one of this package's error values, without changing its text.
type classified struct {
	error
	kind error
}

func (e classified) Unwrap() []error { return []error{e.error, e.kind} }
