package pg

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"time"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/endpoint"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/knob"
	"github.com/serry-project/serry/pg/internal/bootstrap"
	"github.com/serry-project/serry/pg/internal/flight"
	"github.com/serry-project/serry/rendezvous"
)

// These are the upper limits of the settings. They keep the size of a group's shared memory far from overflowing an int64. Whether a group
// really fits is checked when it is allocated.
const (
	maxSlotBytes = 1 << 40
	maxDepth     = 1024 // the limit of Options.Depth, with each half of a pair counted separately

	maxOperations = 1 << 20
)

// check returns an error for the first invalid field. It runs before the defaults are filled in, so zero is valid.
func (o *Options) check() error {
	switch {
	case o.Mode > Raise:
		return fmt.Errorf("Options.Mode is %d: want Continue (%d) or Raise (%d)", o.Mode, Continue, Raise)
	case !o.Plan.Known():
		return fmt.Errorf("Options.Plan is %d: `serry plan --list` shows the valid plans", o.Plan)
	case o.Plan.Reorders() && !o.AnyOrder:
		return fmt.Errorf("Options.Plan (SERRY_PLAN) is %v, which changes the order of summation: set AnyOrder (SERRY_ANY_ORDER) too", o.Plan)
	case o.Timeout < 0:
		return negative("Options.Timeout", o.Timeout)
	case o.SlotBytes < 0:
		return negative("Options.SlotBytes", o.SlotBytes)
	case int64(o.SlotBytes) > maxSlotBytes:
		return fmt.Errorf("Options.SlotBytes is %d: the limit is %d", o.SlotBytes, int64(maxSlotBytes))
	case o.Depth < 0:
		return negative("Options.Depth", o.Depth)
	case o.Depth > maxDepth/o.lanes():
		return fmt.Errorf("Options.Depth is %d: the limit is %d, or %d with Pairs", o.Depth, maxDepth, maxDepth/2)
	}
	return nil
}

func negative(field string, x any) error {
	return fmt.Errorf("%s is %v: it cannot be negative (0 means the default)", field, x)
}

// check is like Options.check, for the whole Config.
func (c *Config) check() error {
	switch {
	case c.LoadExperts != nil && c.Rank < 0:
		return fmt.Errorf("Config.Rank is %d, but LoadExperts needs the rank that this process replaces", c.Rank)
	case c.MinSize < 0:
		return negative("Config.MinSize", c.MinSize)
	case !c.Rejoin && c.MinSize > max(c.Size, 0):
		return fmt.Errorf("Config.MinSize (SERRY_MIN_SIZE) is %d, but the world has only %d ranks", c.MinSize, c.Size)
	case c.ArenaBytes < 0:
		return negative("Config.ArenaBytes", c.ArenaBytes)
	case c.HeartbeatEvery < 0:
		return negative("Config.HeartbeatEvery", c.HeartbeatEvery)
	case c.HeartbeatLimit < 0:
		return negative("Config.HeartbeatLimit", c.HeartbeatLimit)
	case c.QuorumTimeout < 0:
		return negative("Config.QuorumTimeout", c.QuorumTimeout)
	case c.Operations > maxOperations:
		return fmt.Errorf("Config.Operations is %d: the limit is %d", c.Operations, maxOperations)
	case len(c.Name) > bootstrap.MaxText || len(c.Witness) > bootstrap.MaxText:
		return fmt.Errorf("Config.Name has %d bytes, and Config.Witness %d: the limit for each is %d", len(c.Name), len(c.Witness), bootstrap.MaxText)
	case c.Links != "" && c.Links != "auto" && c.Links != "tcp" && c.Links != "rdma":
		return fmt.Errorf("Config.Links is %q: want auto, tcp or rdma", c.Links)
	}
	if err := c.Options.check(); err != nil {
		return fmt.Errorf("Config.%w", err)
	}
	return nil
}

// Config configures Join. A zero field means its default.
type Config struct {
	// Rank is the world rank to take. With Rejoin, -1 takes any free one, or a new one within Capacity.
	Rank int
	// Size is the number of ranks that found the world. Capacity is the most ranks that it can grow to.
	// Its default is Size, or what serry run --nnodes MIN:MAX allows.
	Size, Capacity int
	// MinSize is the fewest members with which this process goes on (default 1). When a loss leaves fewer, even an
	// orderly one, its calls fail with ErrNoQuorum, except for Leave. A joiner does not inherit it.
	MinSize int
	// Store is the rendezvous at which the ranks find each other. It is used until Join returns.
	Store rendezvous.Store
	// Hosts is set by FromEnv if this process serves Store to the others, so that closing Store would stop the server. Otherwise the
	// caller may close Store once Join has returned.
	Hosts bool
	// Keep maintains this process's entry in the store. It runs the given function at once, and again whenever the store's server returns
	// after an outage, until ctx ends. A restarted server has forgotten the world, and joiners would not find the members. FromEnv sets
	// Keep. If it is nil, later joiners need the original Store or Peers.
	Keep func(ctx context.Context, register func(context.Context, rendezvous.Store) error)
	// Name tells worlds in one Store apart (default "world").
	Name string
	// Rejoin makes this process join a running world, replacing even a live member of its rank, and never found one. Without it, the
	// rank must be free.
	Rejoin bool
	// Peers are invitations from live members (World.Invite). With one of them, joining needs no Store.
	Peers []string
	// LoadExperts loads the weights of this rank's experts, in place of those that it has loaded under that
	// name before. The ids are ascending, and there may be none. ep.Buffer.LoadExperts gives the name and
	// makes the call.
	//
	// In a replacement, Join calls it for each of the members' names before it asks for admission, so nobody
	// waits meanwhile. If the placement has changed by then, Join calls it again. The time that it takes is
	// added to the deadline of Join's context. It runs on the caller's goroutine, and excludes a Rank of -1.
	LoadExperts func(name string, experts []int) error

	// Options configures the world's group. Join checks that it is equal on all ranks. A joiner inherits the fields that it leaves zero.
	Options Options

	// Witness is the URL of a tie-breaker, which decides which half of the world continues if the halves cannot reach each other or one
	// has died. An example is etcd://host:2379, for which the program must import package witness/etcd. Without a witness, only the half
	// with the lowest rank can continue. It must be equal on all ranks, and a joiner inherits it.
	Witness string

	Links      string // "auto": shared memory on the same host, else RDMA or TCP; "tcp": TCP only; "rdma": RDMA is required, also within a host
	NoSpread   bool   // stops a waiting thread from moving off a crowded core, so sched_setaffinity is never called
	ArenaBytes int64  // limits shared memory: this much for groups and ep, and as much for World.Alloc (default: no limit)
	Listen     string // address or interface to listen on (default: that of the route to Via)
	Via        string // the "host:port" of the rendezvous; with port 0, it is instead the address to listen on
	SocketDir  string // a directory for unix sockets, needed if a host's processes share no network namespace (default: abstract sockets)

	// Endpoint, if set, provides the listeners, which other worlds and a transfer engine may share. Listen and SocketDir are
	// ignored then. Leaving the world, or being evicted from it, does not affect the endpoint's other users.
	Endpoint *endpoint.Endpoint

	// CMA says when ranks of one host read each other's inputs in a single copy, with process_vm_readv:
	//   - "auto" (default): if the kernel permits it, and it is measured to be faster.
	//   - "always": even if it is slower.
	//   - "any": like auto, but lets every process of this user read and trace this one (PR_SET_PTRACER). This is needed if
	//     kernel.yama.ptrace_scope is 1.
	//   - "off": this rank neither offers its memory nor makes the call. Use it under a seccomp filter that kills the process for that
	//     call.
	CMA string

	// Retain is the largest result or input, in bytes, that a rank keeps for its peers to save a round of messages between hosts (default 64 KiB;
	// negative: none). It must be equal on all ranks.
	Retain int

	// HeartbeatLimit (default 1 s) is how long a process on another host may be silent before it is suspected. HeartbeatEvery (default:
	// a tenth of that, and at most 5 s) is the interval between this process's heartbeats. A peer with a shorter limit gets them
	// at a tenth of its own.
	HeartbeatEvery, HeartbeatLimit time.Duration
	// QuorumTimeout (default 30 s) is how long this rank waits for the network to return when it cannot reach a quorum. It then
	// fails with ErrNoQuorum. It fails sooner if the timeout of an operation expires, or if it learns that no quorum can return.
	QuorumTimeout time.Duration
	// NoChecksum turns off the checksums of frames between hosts. A link has none if either side sets it.
	NoChecksum bool
	// Streams is the number of sockets that a busy TCP link uses (default: chosen by route and measurement). ZeroCopy may be "auto",
	// "on" or "off". It has no effect, because serry does not use MSG_ZEROCOPY, and "on" logs a warning.
	Streams  int
	ZeroCopy string
	// MetricsAddr ("host:port") is where this process serves Prometheus metrics at /metrics, its membership at /healthz, and its last
	// operations at /debug/flight. Port 0 picks a free one (see World.MetricsAddr). Each process of a host needs its own address. If it
	// is empty, metrics are collected only if Metrics is set, for the caller to serve from World.Metrics.
	MetricsAddr string
	Metrics     bool
	// Operations is how many operations of each group the flight recorder keeps, at 64 bytes each (default 2048; negative: none). They
	// are written to DumpDir (see World.Dump) when this process loses its membership, a group fails, or a rank is evicted for being
	// late. That happens at most every 10 s, and the last 16 dumps are kept. With an empty DumpDir, only World.Dump writes them.
	Operations int
	DumpDir    string

	// Wrap wraps each link. Tests use it to inject faults.
	Wrap func(device.Link) device.Link
	// Log receives the log messages (default: none are written). Failure detection stops while it blocks; that of FromEnv never does.
	Log *slog.Logger
	// Tape receives each step of the membership protocol, for `serry replay`. It must not block, so use a file.
	Tape io.Writer
}

func (c *Config) setDefaults() error {
	wrong := c.check()
	if c.Capacity == 0 {
		c.Capacity = c.Size
	}
	if c.Name == "" {
		c.Name = "world"
	}
	if c.Retain == 0 {
		c.Retain = collectives.DefaultRetain
	}
	if c.HeartbeatLimit == 0 {
		c.HeartbeatLimit = time.Second
	}
	if c.HeartbeatEvery == 0 {
		c.HeartbeatEvery = knob.DefaultHeartbeat(c.HeartbeatLimit)
	}
	c.QuorumTimeout = min(max(cmp.Or(c.QuorumTimeout, 30*time.Second), time.Millisecond), 24*time.Hour)
	if c.Operations == 0 {
		c.Operations = flight.DefaultEntries
	}
	if c.Log == nil {
		c.Log = slog.New(slog.DiscardHandler)
	}
	c.Options = c.Options.withDefaults(1 << 20)
	bad := func(f string, a ...any) error { return &JoinError{Rank: c.Rank, What: fmt.Sprintf(f, a...)} }
	switch {
	case wrong != nil:
		return bad("%v", wrong)
	case c.Store == nil && len(c.Peers) == 0:
		return bad("neither a Store nor Peers are given")
	case c.Size < 1 && !c.Rejoin:
		return bad("the world size is %d: want at least 1", c.Size)
	case !c.Rejoin && (c.Rank < 0 || c.Rank >= c.Size):
		return bad("ranks of a world of %d are 0 to %d", c.Size, c.Size-1)
	case c.Capacity < c.Size:
		return bad("capacity %d is less than size %d", c.Capacity, c.Size)
	case c.Capacity > fault.MaxSlots:
		return bad("capacity %d is more than %d", c.Capacity, fault.MaxSlots)
	case !c.Rejoin && c.Store == nil:
		return bad("creating a world needs a Store")
	}
	if c.Rejoin {
		return nil // a joiner adopts the members' options, so its own need no check
	}
	return c.fits()
}

// fits returns an error if the world's staging buffers do not fit into the arena.
func (c *Config) fits() error {
	if n, room := int64(c.shape().Bytes())+64<<10, arenaSizesOf(c).groups; n > room {
		return &JoinError{Rank: c.Rank, Err: collectives.NoRoom("the world's slots need %d bytes, but shared memory is capped at %d", n, room)}
	}
	return nil
}

// shape returns the layout of the world's group.
func (c *Config) shape() collectives.Shape { return c.Options.shape(max(c.Capacity, 1)) }
