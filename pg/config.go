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
	"github.com/serry-project/serry/pg/internal/flight"
	"github.com/serry-project/serry/rendezvous"
)

// What Options may ask for at most: the bytes of an area, depth x lanes x (slot + what stands before it), are then far
// from the end of an int64, and the arena says what it has room for.
const (
	maxSlotBytes = 1 << 40
	maxDepth     = 1024 // in lanes

	maxOperations = 1 << 20
)

// check names the first field that makes no sense. It looks at what was given: zero means the default.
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

// check is that of Options, for what else was given.
func (c *Config) check() error {
	switch {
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
	case c.Links != "" && c.Links != "auto" && c.Links != "tcp" && c.Links != "rdma":
		return fmt.Errorf("Config.Links is %q: want auto, tcp or rdma", c.Links)
	}
	if err := c.Options.check(); err != nil {
		return fmt.Errorf("Config.%w", err)
	}
	return nil
}

// Config says who joins what. The zero value of a field means its default.
type Config struct {
	// Rank asks for a slot; -1 (with Rejoin) takes any free one, or a new one within Capacity.
	Rank int
	// Size is the number of founders. Capacity (default Size) is how many ranks there can ever be.
	Size, Capacity int
	// Store is where the ranks meet. It is used until Join returns.
	Store rendezvous.Store
	// Hosts, from FromEnv, says that this process serves Store to the others, which ends with its Close. Else the caller may close Store
	// when Join has returned.
	Hosts bool
	// Keep calls register with that store now and whenever its server was away and is back, until ctx ends: one that was
	// started again has forgotten the world, and newcomers would not find the members. FromEnv sets it. Nil: who comes later
	// needs the Store as it was, or Peers.
	Keep func(ctx context.Context, register func(context.Context, rendezvous.Store) error)
	// Name tells worlds in one Store apart (default "world").
	Name string
	// Rejoin: this process takes its place in a running world also if another one has it and lives, and never begins a
	// world. Without it the place must be free.
	Rejoin bool
	// Peers are invitations (World.Invite) of living members. With one no Store is needed to join them.
	Peers []string

	// Options of the world's group, equal on all ranks: Join compares them. A newcomer takes over those that it leaves zero.
	Options Options

	// Witness is the URL of what decides between two halves of the world that do not reach each other, or of which one is
	// dead: etcd://host:2379 (package witness/etcd, which the program imports). Without one the half with the lowest rank
	// goes on, and the other never does. It is equal on all ranks; a newcomer takes it over.
	Witness string

	Links      string // "auto": shared memory on the same host, else RDMA or TCP; "tcp": TCP only; "rdma": RDMA is required, also within a host
	NoSpread   bool   // a thread that waits never moves itself off a core that other ranks fill; no sched_setaffinity at all
	ArenaBytes int64  // caps the shared memory of this process: so much for groups and ep, and as much for World.Alloc (default: no cap)
	Listen     string // address or interface to listen on (default: that of the route to Via)
	Via        string // "host:port" of the rendezvous; with port 0, the address to listen on
	SocketDir  string // for unix sockets where a host's processes share no network namespace (default: abstract names)

	// Endpoint, if set, provides the listeners, which other worlds and a transfer engine may share. Listen and SocketDir are
	// ignored then. Leaving the world, or being evicted from it, does not affect the endpoint's other users.
	Endpoint *endpoint.Endpoint

	// CMA says when ranks of one host read each other's inputs in a single copy, by process_vm_readv. "auto" (default): where the kernel
	// permits it and it is measured to be faster; "always": also where it is slower; "any": as auto, and every process of
	// this user may read and trace this one (PR_SET_PTRACER), which is needed where kernel.yama.ptrace_scope is 1. "off": this rank
	// neither lends nor borrows, and never makes that call: the way out under a seccomp filter that kills for it.
	CMA string

	// Retain is the bytes up to which a result is kept for others instead of an extra hop between hosts (default 64 KiB;
	// negative: none). It is equal on all ranks, as Options are.
	Retain int

	// HeartbeatLimit (default 1 s) is the silence after which a process of another host is suspected; HeartbeatEvery
	// (default a tenth of it) is how often this one is heard.
	HeartbeatEvery, HeartbeatLimit time.Duration
	// QuorumTimeout (default 30 s) is how long this rank waits for the network to return when it cannot reach a quorum. It then
	// fails with ErrNoQuorum. It fails sooner if the timeout of an operation expires, or if it learns that no quorum can return.
	QuorumTimeout time.Duration
	// NoChecksum saves that of frames between hosts. A link has none if either of its sides wants none.
	NoChecksum bool
	// Streams is the number of sockets of a TCP link that carries much (default: by route and measurement). ZeroCopy says whether
	// large messages go by MSG_ZEROCOPY: "auto" (default: where a probe shows that it wins), "on" or "off".
	Streams  int
	ZeroCopy string
	// MetricsAddr ("host:port"; port 0: any free one, see World.MetricsAddr) is where this process answers Prometheus at
	// /metrics, says at /healthz whether it is a member, and gives its last operations at /debug/flight. Each process of a
	// host needs its own. Empty: nothing is counted, unless Metrics is set: then World.Metrics is for a server of the caller's.
	MetricsAddr string
	Metrics     bool
	// Operations is how many are remembered of each group, 64 bytes for each (default 2048; negative: none). When this
	// process is out, a group is failed for good, or a rank was dropped for being late, they are written to DumpDir (see
	// World.Dump), at most every 10 s; those of the last 16 such events stay. Empty: only when World.Dump is called.
	Operations int
	DumpDir    string

	// Wrap puts something around each link: faults, in tests.
	Wrap func(device.Link) device.Link
	// Log gets what happens (default: nothing is logged).
	Log *slog.Logger
	// Tape gets each step of the machine that decides who is a member, for `serry replay`: a file, as it must not block.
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
		c.HeartbeatEvery = c.HeartbeatLimit / 10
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
		return nil // the members' options count
	}
	return c.fits()
}

// fits says whether the world's slots have room in the arena.
func (c *Config) fits() error {
	if n, room := int64(c.shape().Bytes())+64<<10, arenaSizesOf(c).groups; n > room {
		return &JoinError{Rank: c.Rank, Err: collectives.NoRoom("the world's slots need %d bytes, but shared memory is capped at %d", n, room)}
	}
	return nil
}

// shape is that of the world's own group.
func (c *Config) shape() collectives.Shape { return c.Options.shape(max(c.Capacity, 1)) }
