// Package rma implements one-sided access (device.Remote) over RDMA, TCP, TLS and same-host memory.
//
// The initiator is the process that posts reads and writes, and the target is the one that owns the regions. The initiator's Remote cuts
// posted work into slices and spreads them over lanes. A lane is one connection on one path to the target, whose Server answers the lane's
// slices in order. The payload of a slice moves in one of five ways:
//
//   - By RDMA, as one chain of work requests. The connection then only sets the lane up, and grants access to regions.
//   - Through the connection, with a CRC32C unless TLS protects it.
//   - In one copy, on a host whose kernel allows cross-process reads. The initiator performs a read by itself. The target performs
//     a write by reading the initiator's memory, so no process ever stores into another. Memory of region.Allocate is mapped
//     read-only for that, and any other is read by the kernel.
//   - In two copies through a ring in shared memory, where the kernel refuses those reads.
//   - From GPU to GPU on one host, by peer copies from imported memory (peerlane.go).
//
// Other GPU memory goes through a pinned buffer on its own side, unless an RDMA adapter can register it.
//
// On RDMA a slice goes to a port on which the target has pinned its bytes (placement.go), and a peer gets as many lanes as its work
// and a budget justify (railpool.go). Over TCP their number grows while that raises the rate (ramp.go).
//
// When a lane breaks, its slices are repeated on another. The target is first told to fence the broken lane, so that bytes which
// are still under way on it cannot land after the repetition has completed.
//
// User memory is touched only inside non-blocking steps, under a lock that Revoke and Drain take. Neither waits for a peer. They
// stop an adapter by deregistering the region, or by destroying the lane's queue pair.
//
// # Connections over RDMA
//
//   - A peer gets one connection for each MiB of pending work, so a single large transfer takes all near ports.
//     SERRY_RDMA_QPS sets the number on each rail.
//   - Peers that are busy at the same time divide the ports.
//   - A process has a budget of 768 connections, as initiator and target together, or half of its limit on open
//     files if that is less. With the links to 255 peers, that is at most 1,023 queue pairs. Near the budget, a
//     process closes its further connections to a peer after a second without work. Beyond it, it opens and accepts
//     none.
//   - A connection without which some work could not move is never refused: the first to each peer, and one to each
//     port of a divided region. They can exceed the budget.
//
// # Flushes of GPU memory
//
//   - Where the driver says that an adapter's writes need a flush, a read completes after
//     cuFlushGPUDirectRDMAWrites here, and a write after that call in the target. A write to the GPU of a stopped
//     process therefore does not complete. If the driver cannot flush, no adapter writes to that GPU. The flush
//     covers all GPUs, because peers read serry's pool. A GPU that orders writes only for itself therefore needs it
//     for reads, and for writes into the pool.
//
// # Memory on RDMA
//
//   - A region of the transfer engine is pinned on each near port, in pieces of up to 1 GiB.
//   - A region of host memory that one port cannot hold is divided among the near ports, or else among all, in
//     stripes of 8 MiB or more. Each stripe is pinned once, and peers go to its port. As local memory it is staged.
//   - serry's own memory (World.Alloc, ep's rows, the scratch memory of schedules) is pinned at its first use, and
//     kept until its pages are returned or a rank is lost. Reads land in it directly. The padding of ep's rows is
//     neither pinned nor committed.
//   - Of any other input of a collective, each message is pinned when a peer reads it, on the one port that the peer
//     takes for it, until the operation ends. An all_reduce thus pins less than twice its size, however many ports
//     there are.
//   - Any other output of a collective, and unregistered local memory of a transfer, is not pinned. It is copied
//     through staging buffers of 1 MiB, up to 8 for each connection. A buffer is freed after 10 to 20 s without use.
//   - Local GPU memory that is not registered is staged on its GPU, in up to 8 buffers of 2 MiB for each connection.
//     On a port that is not among the nearest to that GPU, all local memory is staged through host memory.
//   - Beyond SERRY_RDMA_GDR_LEVEL, a target stages GPU memory in up to 4 buffers of 1 MiB for each connection, which
//     needs its process and a round trip for each slice.
//
// # The life of an RDMA connection
//
// Reads and writes connect on first use, and a connection is closed after 2 to 4 minutes without work. Its TCP socket
// sets it up and confirms the end of writes. For a transfer engine it also grants access to regions. A rail that has
// failed is tested with a small read twice a second while there is work, and used again when that succeeds.
//
// # EFA
//
//   - Each world and each engine has one endpoint on a device, for all peers. Its address vector keeps every peer
//     that it has had.
//   - If a cancelled write stands still for 0.1 s, the target deregisters the pieces that it had granted to that
//     connection. Other peers ask for them again.
//   - A connection fails after 5 s without a completion.
package rma

import (
	"context"
	"log/slog"
	"net"

	"github.com/serry-project/serry/internal/transport/rails"
)

// Options configure a Server or a Remote.
type Options struct {
	NoChecksum bool       // omit the CRC32C from TCP payloads; it is enough to set this on one side
	NoCMA      bool       // do not read other processes' memory, and do not offer this one's
	Rails      *rails.Set // nil: no RDMA. A Server and its Remotes share one, which their owner closes after them.
	Log        *slog.Logger
}

func (o Options) withDefaults() Options {
	if o.Log == nil {
		o.Log = slog.New(slog.DiscardHandler)
	}
	return o
}

// Path is one way to connect to a peer.
type Path struct {
	Name string
	// Dial returns an authenticated connection whose other end is given to Server.Serve. An error that wraps device.ErrLost says
	// that the peer is not there any more.
	Dial func(ctx context.Context) (net.Conn, error)
}

// Route lists all paths to a peer.
type Route struct {
	Peer     string // for errors and logs
	SameHost *Path  // a Unix socket; while it works, Network is not used
	Network  []Path // one for each of the peer's addresses
}
