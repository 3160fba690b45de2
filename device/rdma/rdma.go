// Package rdma drives RDMA adapters: InfiniBand and RoCE through libibverbs, and AWS EFA through libfabric. Both libraries are loaded at
// run time. It has run on Soft-RoCE and on libfabric's tcp provider only, never on a real adapter.
//
// The package offers what the hardware does: registered memory, and reliable connections that read and write it or carry messages. Package
// internal/transport/rma builds device.Remote on the reads and writes, and adds keys, slicing and failover. Package
// internal/transport/rdmapipe builds a byte stream on the messages.
//
// Programs normally use packages pg and ep instead.
package rdma

import (
	"errors"
	"net/netip"

	"github.com/serry-project/serry/device"
)

// Fabric is a kind of network. Only ports of one kind can be connected.
type Fabric uint8

// The fabrics.
const (
	InfiniBand Fabric = iota + 1
	RoCE
	EFA // also any other libfabric provider
)

func (f Fabric) String() string {
	switch f {
	case InfiniBand:
		return "InfiniBand"
	case RoCE:
		return "RoCE"
	case EFA:
		return "EFA"
	}
	return "unknown"
}

// Port describes a usable port of an adapter.
type Port struct {
	Device string // such as "mlx5_0"
	Number int    // from 1
	Fabric Fabric
	Subnet uint64       // InfiniBand: the subnet prefix
	IP     netip.Prefix // RoCE: the address of the chosen GID, and the length of its network if that is known
	Gbps   float64      // 0 if it is not known
}

// Adapter is a port that can be opened.
type Adapter interface {
	Port() Port
	// Open returns a new protection domain. Its memory is accessible only through its own connections.
	Open() (Domain, error)
}

// Domain holds the memory and the connections of one user of a port. It is safe for concurrent use.
type Domain interface {
	// Register pins b, which has at most Limits.MemoryBytes. With writable, b can be the destination of local reads.
	// device.RemoteWrite implies writable. The error wraps ErrMemlock if the limit on locked memory is the cause.
	Register(b []byte, remote device.Access, writable bool) (Memory, error)
	// Deregister unpins memory. After it returns, the adapter no longer accesses the memory, and requests that refer to it fail.
	Deregister(Memory)
	// NewConn returns a connection that is not connected yet. It fails if the port is down now.
	NewConn() (Conn, error)
	Limits() Limits
	// Close is called after all connections are closed and all memory is deregistered.
	Close()
}

// GPUDomain is a Domain that can register GPU memory for GPUDirect RDMA. That has never run on a real adapter or GPU.
type GPUDomain interface {
	Domain
	// RegisterGPU is like Register for GPU memory. It does not keep m.FD.
	RegisterGPU(m GPUMemory, remote device.Access, writable bool) (Memory, error)
}

// PassiveDomain is a Domain that offers a cheaper connection for an end that never posts requests.
type PassiveDomain interface {
	Domain
	// NewPassiveConn is like NewConn for an end that never posts requests.
	NewPassiveConn() (Conn, error)
}

// MonitoredDomain is a Domain that learns when its device is reset or removed. That has never run on a real adapter.
type MonitoredDomain interface {
	Domain
	// Lost reports whether the device was reset or removed. The domain is then permanently unusable, and Adapter.Open returns a new one
	// once the device is back.
	Lost() bool
}

// SharedDomain is a Domain whose connections share one endpoint, as those of libfabric do. Closing such a connection does not stop the
// requests that either end has started. Their local memory must stay registered and unused until they have completed. Only Deregister stops
// the other end from accessing memory here.
type SharedDomain interface {
	Domain
	// Pending returns how many requests of a closed connection have not completed yet. Requests to a dead peer may never complete.
	Pending(Conn) (reads, writes int)
	// Shutdown discards all pending requests. It is called after all connections are closed, and no new one can be made then.
	Shutdown()
}

// GPUMemory is memory of a CUDA device, and the way to register it.
type GPUMemory struct {
	Bytes   []byte // at the device address
	Ordinal int
	// DMABuf says that the memory is at Offset of the DMA-BUF FD. Otherwise it is registered by address, through nvidia-peermem.
	DMABuf     bool
	FD, Offset int
}

// Limits describes what a Domain supports.
type Limits struct {
	MemoryBytes int // the largest registration; at least 1 MiB
	Requests    int // the most outstanding requests on a connection; at least 1024
	InlineBytes int // the largest write that needs no registered source
}

// Memory is one registration. Adapters reuse keys, but a pair of an address and a remote key is never valid for two registrations.
type Memory struct {
	Addr      uint64 // the address of the first byte in requests, local or remote; it may differ from the virtual address
	LocalKey  uint64
	RemoteKey uint64
	Handle    uintptr // for the Domain's own use
}

// Request moves Length bytes, from 1 to 1 MiB, within one local and one remote registration.
type Request struct {
	Local, LocalKey   uint64 // if Inline, Local is a virtual address and LocalKey is ignored
	Remote, RemoteKey uint64
	Length            uint32
	Inline            bool // a write of at most Limits.InlineBytes, whose source is copied during Post
}

// Conn is one end of a reliable connection. The other end need not call anything after Connect. One goroutine may call Post while
// another calls Poll and Wait, and any may call Close. Post and Poll neither block nor allocate.
type Conn interface {
	// Address returns what the other end passes to Connect, at most MaxAddress bytes.
	Address() []byte
	// Connect checks the address, which comes from the network, and makes the connection ready. It waits for no peer.
	Connect(address []byte) error
	// Post starts a chain of requests, and keeps no reference to the slice. The caller must not have more than Limits.Requests requests in
	// incomplete chains.
	Post(op device.Op, chain []Request) error
	// Poll returns how many more chains have completed, in the order of posting. All bytes of a complete chain are in their destination.
	// After an error no later chain completes, but any part of such a chain may have been performed. Neither an error nor a completion says
	// whether the peer's process is running: a stopped process can still be read.
	Poll() (chains int, err error)
	// Wait blocks until Poll may have something to return, and returns at once if it already has. It uses no CPU if the adapter supports
	// interrupts.
	Wait() error
	// Close destroys this end. When it returns, the adapter touches no memory on behalf of either end (but see
	// SharedDomain), and the other calls return device.ErrClosed. It is idempotent.
	Close()
}

// MaxAddress is the maximum length of a connection's address.
const MaxAddress = 256

// Errors for errors.Is. The package returns them wrapped.
var (
	// ErrRefused says that the other end has refused a request, because its memory is not registered any more.
	ErrRefused = errors.New("remote access error")
	// ErrMemlock says that memory could not be pinned.
	ErrMemlock = errors.New("the limit on locked memory is too low; raise it (ulimit -l unlimited, or docker run --ulimit memlock=-1)")
)
