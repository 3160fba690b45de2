// Package mesh is one world's session on an endpoint: the process's identity in that world, its shared-memory segment, one
// link to each peer, and the evidence of their deaths.
//
// One thread of its own, the loop, waits for all sockets, pidfds, timers and posts in its own epoll and calls the
// Handler; nothing else reads a link, but a caller in its place (Attend). Memory of peers is read by anybody, inline.
package mesh

import (
	"log/slog"
	"time"

	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/endpoint"
)

// Nonce names a process for the lifetime of its Mesh.
type Nonce = [16]byte

// Config says how a process takes part. The zero value of a field means its default.
type Config struct {
	World  [16]byte // random id of the world: who has another one is refused
	Key    []byte   // secret of the world: every link proves it (HMAC-SHA256 challenge)
	Nonce  Nonce    // of this process; zero: drawn
	Name   string   // "rank 2", for logs and errors
	Links  string   // "auto" (default): shared memory on the same host, else RDMA or TCP; "tcp": TCP for all data; "rdma": as between hosts, and RDMA is required
	Arena  int64    // bytes of shared memory for slots (default 64 MiB)
	Listen string   // host or interface to listen on; default: the address of the route to Via, never 0.0.0.0
	Via    string   // "host:port" of the rendezvous, to find that route; empty: loopback

	// Endpoint, if set, provides the listeners, and Listen, Via and SocketDir are ignored. Close leaves it open.
	Endpoint *endpoint.Endpoint

	// SocketDir is where unix sockets lie, if abstract ones do not reach from one container to the next: processes with
	// the same directory are on one host.
	SocketDir string

	// CMA is about the private memory of processes of this host (device/cma). "off": this one neither reads nor is read; "any": it
	// lets every process of its user read it; "auto" (default), "always": as the kernel permits.
	CMA string

	// NoAffinity has the costs of the host measured without sched_setaffinity.
	NoAffinity bool

	HeartbeatEvery time.Duration                 // between processes of different hosts (default 100 ms)
	HeartbeatLimit time.Duration                 // silence that is evidence (default 1 s)
	NoChecksum     bool                          // leave CRC32C out of TCP frames
	Streams        int                           // sockets of a TCP link that carries much; default: by route and measurement
	ZeroCopy       string                        // MSG_ZEROCOPY: "auto" (default: where a probe shows that it wins), "on", "off"
	Wrap           func(device.Link) device.Link // tests: put device/faulty around every link
	Log            *slog.Logger

	// Data, if set, gets the frames of kind >= wire.KindData in place of Handler.Frame, under the same rules.
	Data func(p *Peer, f *device.Frame)

	// Status is what this process tells who has the world's key and asks how it is (Ask). It may be called at any time, also
	// several times at once, and must not wait for anybody.
	Status func() []byte

	// Latency measures how long a message takes to another host (0: not known), which a host cannot by itself. Open calls it,
	// unless it listens on loopback.
	Latency func() time.Duration

	testHost uint64 // tests: a Mesh.Host of its own
}

// Refuser is a Handler that wants to know of peers that live and refuse this process for good, because they have forgotten
// it, with proof of who says so: the link will not come back. It is called like a Handler.
type Refuser interface{ Refused(p *Peer, why error) }

// Handler gets what the loop sees, on the loop's thread or in Mesh.Poll, one call at a time. It must not block.
type Handler interface {
	// Frame is a frame of kind >= wire.KindControl from p. The payload is valid during the call.
	Frame(p *Peer, f *device.Frame)
	// Died is proof that a process is gone for good: the kernel's, for one of this host (robust futex, pidfd), its own
	// word when it closed its Mesh, or its launcher's. All frames that it sent to us before have been delivered, as far as they had come.
	Died(p *Peer)
	// Silent says that a process of another host has not been heard for HeartbeatLimit, or that its link has stalled (Peer.Health).
	// Heard takes it back.
	Silent(p *Peer)
	Heard(p *Peer)
	// Linked tells of a new peer, dialled or accepted.
	Linked(p *Peer)
	// Tick runs after every batch of the above, after Post, and when the time that it returned last is reached. It
	// returns when it wants to be called next (0: only when something happens). Times are of Now.
	Tick(now time.Duration) time.Duration
}
