// Package mesh connects a process to the other processes of its world. It owns the process's shared-memory segment and one ordered link to
// each peer, and it detects that a peer has died or fallen silent. Package fault decides what follows from that. Programs normally use
// packages pg and ep instead.
//
// [Open] creates a [Mesh], and [Mesh.Start] lets peers in. The processes exchange their addresses ([Mesh.Addr]) by other means, and call
// [Mesh.Connect] or [Mesh.Await] to get a [Peer].
//
// # Terms
//
//   - A peer is another process of the world. Its nonce identifies it, so a replacement for the same rank is a new peer.
//   - A link is the ordered stream of frames to a peer. It outlives the connections that carry it.
//   - A connection is a unix socket, one or more TCP streams, or a rail. A handshake sets it up, between a dialler and an acceptor.
//   - A rail is an RDMA port. A link is on a rail while RDMA carries its frames.
//   - A segment is the shared memory that one process writes and its peers on the host read. Most of it is the arena, for data.
//   - The control block is the one piece of shared memory that all processes of a host write. The exported names call it Words.
//   - A death word is a robust futex in a segment. The kernel marks it when the segment's owner dies.
//   - The endpoint holds the process's listeners, which several meshes may share. A channel is one mesh's share of it.
//   - A pipe carries a link's frames over a rail. A hub is the completion queue that the pipes of one rail share.
//   - A lifeline is a second TCP connection to a peer, for heartbeats that must not wait behind data.
//   - A peer is forgotten once a view has removed it. Its link is then closed, and it cannot reconnect.
//
// # The event loop
//
// One dedicated thread, the event loop, waits in epoll for all sockets, pidfds and timers, and calls the [Handler]. Only the event loop
// reads the links, unless a waiting caller polls them in its place ([Mesh.Attend]). Any goroutine may read a peer's shared memory
// directly.
//
// # Failure detection
//
// The kernel reports the death of a peer on this host, through a death word or a pidfd. A peer on another host sends heartbeats. Their
// absence is reported as silence, which is no proof of death and may end again. A broken connection proves nothing either: the link dials
// a new one, and resends the frames that the peer has not received.
package mesh

import (
	"log/slog"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/endpoint"
)

// Nonce identifies a process for the lifetime of its Mesh.
type Nonce = [16]byte

// Config configures a Mesh. The zero value of a field selects its default.
type Config struct {
	World  [16]byte // random ID of the world; a process with a different one is refused
	Key    []byte   // the world's secret, which each handshake proves with an HMAC-SHA256 challenge
	Nonce  Nonce    // identifies this process; default: random
	Name   string   // a name for logs and errors, such as "rank 2"
	Links  string   // "auto" (default): shared memory on the same host, else RDMA or TCP; "tcp": TCP for all data; "rdma": as between hosts, and RDMA is required
	Arena  int64    // size of the arena in bytes (default 64 MiB)
	Listen string   // host or interface to listen on; default: the address of the route to Via, never 0.0.0.0
	Via    string   // "host:port" of the rendezvous, to find that route; empty: loopback

	// Keys, if set, replaces Key with keys that may change. A handshake proves the first, and accepts all.
	Keys func() [][]byte

	// Endpoint, if set, provides the listeners, and Listen, Via and SocketDir are ignored. Close leaves it open.
	Endpoint *endpoint.Endpoint

	// SocketDir is a directory for unix sockets. It is needed between containers, where abstract sockets do not work. Processes that use
	// the same directory count as one host.
	SocketDir string

	// CMA controls direct reads of private memory between the processes of this host (package device/cma). With "off", this process
	// neither reads nor is read. With "any", every process of the same user may read it. With "auto" (the default) or "always", the
	// kernel's policy decides.
	CMA string

	// NoAffinity keeps Open from calling sched_setaffinity while it measures the costs of the host.
	NoAffinity bool

	HeartbeatEvery time.Duration                 // the interval of heartbeats between processes on different hosts (default 100 ms); less for a peer with a shorter limit
	HeartbeatLimit time.Duration                 // silence for this long is reported (default 1 s)
	NoChecksum     bool                          // leave CRC32C out of TCP frames
	Streams        int                           // the number of sockets for a busy TCP link; by default it follows from the route and from measured throughput
	ZeroCopy       string                        // "auto", "on" or "off"; it has no effect, and "on" logs a warning
	Wrap           func(device.Link) device.Link // for tests: wraps every link, as device/faulty does
	Log            *slog.Logger

	// Data, if set, receives the frames of kind >= wire.KindData instead of Handler.Frame. The rules of Handler apply to it.
	Data func(p *Peer, f *device.Frame)

	// Status returns the answer to [Ask]. It may be called at any time and concurrently, and must not wait for other processes.
	Status func() []byte
	// Query returns the answer to [Mesh.Query], under the same rules.
	Query func(n uint32) []byte

	// Latency returns how long a message takes to reach another host, or 0 if that is unknown. Open calls it, unless the mesh listens on
	// loopback. The mesh cannot measure this itself, since it has no peer yet.
	Latency func() time.Duration

	testHost uint64 // for tests: overrides Mesh.Host
}

// Refuser is an optional interface of a Handler. Refused reports that a live peer has forgotten this process, so the link will not come
// back. The refusal was authenticated with the world's key. The rules of Handler apply to it.
type Refuser interface{ Refused(p *Peer, why error) }

// Handler receives the events of a Mesh. Its methods are called one at a time, by the event loop or from Mesh.Poll, and must not block.
type Handler interface {
	// Frame delivers a frame of kind >= wire.KindControl from p. The payload is valid only during the call.
	Frame(p *Peer, f *device.Frame)
	// Died reports that p is certainly gone; Peer.Death tells how that is known. All frames that have arrived from p are delivered first.
	Died(p *Peer)
	// Silent reports that nothing has arrived from a peer on another host for HeartbeatLimit, or that its link has stalled (see
	// Peer.Health).
	Silent(p *Peer)
	// Heard reports that a silent peer responds again.
	Heard(p *Peer)
	// Linked reports a new peer, whichever side has dialled.
	Linked(p *Peer)
	// Tick is called after each batch of events, after Mesh.Post, and at the time that it last returned. It returns the time of its next
	// call, or 0 if it needs no timer. Times are those of Mesh.Now.
	Tick(now time.Duration) time.Duration
}
