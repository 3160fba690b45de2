// Package flight is the flight recorder. It keeps the last operations of each group, so that a failure can be diagnosed afterwards: which
// operations were issued, which ranks they waited for, and how they ended.
//
// Recording an operation takes seven stores, and no allocation or lock. The caller passes the time, because reading the clock costs more
// than all the rest. A dump may run while other goroutines record. It has two forms: the pickle that torch.distributed.flight_recorder
// reads, and one line of JSON for each operation.
//
// torch's analyser expects every rank of a process group in every operation. Each version of a group is therefore presented as a separate
// process group with the ranks that were active in it, which keeps the analysis valid across losses and rejoins.
//
// There is no signal handler that triggers a dump, because the program may need that signal itself. Operators fetch a dump over HTTP, as
// with pprof, and programs can call World.Dump from their own handler. torch's trigger, a named pipe, is not offered, because it needs a
// file for each rank that must be created and removed. TORCH_FR_DUMP_TEMP_FILE is ignored, because torch in the same process writes there.
package flight

import (
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/internal/base/dtype"
	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/base/slots"
)

// DefaultEntries is the default number of operations that are kept for each group.
const DefaultEntries = 2048

const (
	maxVersions = 64 // once a group has more versions than this, those that no entry refers to are dropped
	maxWaits    = 64
)

// Config configures a Recorder.
type Config struct {
	Rank        int // this process's rank in the world
	Incarnation uint32
	World       uint64    // id of the group that all processes are in
	Entries     int       // operations kept per group, 64 bytes each (default 2048); rounded up to a power of two
	Origin      time.Time // the wall-clock time at which the caller's clock was 0
}

// Recorder holds the records of all groups of one process. It is safe for concurrent use, and the methods of a nil *Recorder do nothing.
type Recorder struct {
	cfg  Config
	bits uint8
	last atomic.Uint64 // the time of the last operation

	mu      sync.Mutex
	open    []*Group
	retired []groupSnapshot // the records of closed groups; together they hold at most as many entries as one ring
	gone    uint64          // number of operations in the groups that were dropped from retired
	horizon int64           // when the newest of those dropped groups was created
}

// New makes a recorder without groups.
func New(cfg Config) *Recorder {
	if cfg.Entries <= 0 {
		cfg.Entries = DefaultEntries
	}
	return &Recorder{cfg: cfg, bits: uint8(bits.Len(uint(cfg.Entries - 1)))}
}

// Call is an operation as it is issued.
type Call struct {
	Seq    uint64 // its sequence number in the group; for Send and Recv, any number that the caller chooses
	Op     ops.Op
	DType  dtype.DType
	Peer   int  // group rank of the root, or of the other end of a Send or Recv
	In     int  // input bytes
	Out    int  // output bytes
	Uneven bool // the ranks' parts are not all equal
}

// Index identifies a recorded operation within its group.
type Index uint64

const local Index = 1 << 63 // set in the Index of a send or receive, which have a ring of their own

// Group records the operations of one group. Begin, Started and End are on the hot path. For a collective, only the goroutine that drives
// the group may call these three. For a send or receive, any goroutine may. Any goroutine may call the other methods. The methods of a nil
// *Group do nothing.
type Group struct {
	r *Recorder
	groupInfo
	ordered *ring
	local   atomic.Pointer[ring] // for sends and receives; allocated on first use

	mu       sync.Mutex
	versions []version // ascending
	waits    []wait
}

// groupInfo is the immutable description of a group.
type groupInfo struct {
	id    uint64
	name  string
	limit time.Duration
}

type version struct {
	epoch  uint64
	size   int // ranks, active or not
	active slots.Set
}

type wait struct {
	at      Index
	missing slots.Set
}

// Group adds a group with its id, its display name, the timeout of its operations, and its first version (see [Group.Version]).
func (r *Recorder) Group(id uint64, name string, deadline time.Duration, epoch uint64, size int, active slots.Set) *Group {
	if r == nil {
		return nil
	}
	g := &Group{r: r, groupInfo: groupInfo{id, name, deadline}, ordered: newRing(r.bits, false), versions: []version{{epoch, size, active}}}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.open = append(r.open, g)
	return g
}

// Begin records that an operation was issued in the given epoch.
func (g *Group) Begin(c *Call, epoch uint64, now time.Duration) Index {
	if g == nil {
		return 0
	}
	return g.begin(c, epoch, now)
}

func (g *Group) begin(c *Call, epoch uint64, now time.Duration) Index {
	storeRelease(&g.r.last, uint64(now))
	if c.Op.Local() {
		return local | Index(g.locals().begin(c, 0, epoch, now))
	}
	return Index(g.ordered.begin(c, 0, epoch, now))
}

// Ended combines Begin and End, for a collective that completed without waiting. now may be 0 to save reading the clock. The operation
// then gets the time of the previous one in any group.
func (g *Group) Ended(c *Call, out ops.Outcome, epoch uint64, now time.Duration) {
	if g != nil {
		if now == 0 {
			now = time.Duration(g.r.last.Load()) + 1 // adding 1 ns keeps the operations in order
		}
		storeRelease(&g.r.last, uint64(now))
		g.ordered.begin(c, out, epoch, now)
	}
}

// Started records that an operation has begun to wait for other ranks in the given epoch. It is called again if the operation moves to
// another epoch, and need not be called for one that completes at once.
func (g *Group) Started(i Index, epoch uint64, now time.Duration) {
	if g != nil {
		g.ring(i).start(uint64(i&^local), epoch, now)
	}
}

// End records the outcome of an operation, and the epoch in which it ended.
func (g *Group) End(i Index, out ops.Outcome, epoch uint64, now time.Duration) {
	if g != nil {
		storeRelease(&g.r.last, uint64(now))
		g.ring(i).end(uint64(i&^local), out, epoch, now)
	}
}

// Waited records the world ranks that a slow operation is waiting for. Only the latest set is kept, for the last 64 such operations.
func (g *Group) Waited(i Index, missing slots.Set) {
	if g == nil {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if k := slices.IndexFunc(g.waits, func(w wait) bool { return w.at == i }); k >= 0 {
		g.waits[k].missing = missing
		return
	}
	if len(g.waits) == maxWaits {
		g.waits = slices.Delete(g.waits, 0, 1)
	}
	g.waits = append(g.waits, wait{i, missing})
}

// Version records a new version of the group: its epoch, its size including inactive ranks, and the active world ranks. It must be called
// before an operation ends in that version.
func (g *Group) Version(epoch uint64, size int, active slots.Set) {
	if g == nil {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if n := len(g.versions); n > 0 && g.versions[n-1].epoch >= epoch {
		return
	}
	if len(g.versions) >= maxVersions {
		g.prune()
	}
	g.versions = append(g.versions, version{epoch, size, active})
}

// prune drops the versions that no entry refers to. If there are still more versions than the ring has entries, it also drops the oldest.
func (g *Group) prune() {
	used := map[uint64]bool{g.versions[len(g.versions)-1].epoch & halfMask: true}
	for _, all := range g.read() {
		for i := range all {
			used[all[i].epoch()] = true
		}
	}
	g.versions = slices.DeleteFunc(g.versions, func(v version) bool { return !used[v.epoch&halfMask] })
	if over := len(g.versions) - len(g.ordered.entries); over > 0 {
		g.versions = slices.Delete(g.versions, 0, over)
	}
}

// read returns the records of the collectives, and those of the sends and receives.
func (g *Group) read() (all [2][]record) {
	all[0] = g.ordered.read(0)
	if x := g.local.Load(); x != nil {
		all[1] = x.read(local)
	}
	return all
}

func (g *Group) locals() *ring {
	x := g.local.Load()
	if x == nil {
		g.local.CompareAndSwap(nil, newRing(g.r.bits, true))
		x = g.local.Load()
	}
	return x
}

func (g *Group) ring(i Index) *ring {
	if i&local != 0 {
		return g.locals()
	}
	return g.ordered
}

// Close retires a group after its last End. Its records are kept until later closed groups displace them.
func (g *Group) Close() {
	if g == nil {
		return
	}
	r := g.r
	r.mu.Lock()
	defer r.mu.Unlock()
	k := slices.Index(r.open, g)
	if k < 0 {
		return
	}
	r.open = slices.Delete(r.open, k, k+1)
	r.retired = append(r.retired, g.snapshot())
	n := 0
	for i := len(r.retired) - 1; i >= 0; i-- {
		n += 1 + r.retired[i].len()
		if n > 1<<r.bits && i < len(r.retired)-1 {
			r.forget(i + 1)
			return
		}
	}
}

// forget drops the n oldest retired groups.
func (r *Recorder) forget(n int) {
	for i := range n {
		if x := r.retired[i].records[0]; len(x) > 0 {
			last := &x[len(x)-1]
			r.gone += uint64(last.at) + 1
			r.horizon = max(r.horizon, int64(last.words[wCreated]))
		}
	}
	r.retired = slices.Delete(r.retired, 0, n)
}
