package collectives

import (
	"errors"
	"log/slog"
	"sync/atomic"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/base/wire"
)

// Member is a connected process that a version of the group has.
type Member struct {
	Rank  int // in the group
	Slot  int
	Inc   uint32
	Arena []byte                    // its arena, if we share memory; nil: it is on another host
	Send  func(*device.Frame) error // nil for ourselves

	Remote  device.Remote // reads its Config.Regions; schedules need it for members of this host too
	Private Private       // nil: no operation with it goes in a single copy

	// What plans are chosen by (plan.Member): all members must have the same of it.
	Host  uint64
	Cores int
	Costs plan.Costs
	RDMA  plan.RDMACosts
}

type peer struct {
	Member
	area atomic.Pointer[area]
	done atomic.Uint64 // remote: completed-through, as it last said

	idleQueues []device.Queue // of Remote; the driver's
	landing    device.Landing // the receives that a schedule has posted for its frames
}

// completed notes that it has come so far.
func (p *peer) completed(seq uint64) { raise(&p.done, seq) }

// raise makes a counter at least n.
func raise(counter *atomic.Uint64, n uint64) {
	for old := counter.Load(); n > old && !counter.CompareAndSwap(old, n); old = counter.Load() {
	}
}

// Version is the connected members of one version of the group.
type Version struct {
	Epoch  uint64    // of the change that made it
	From   uint64    // operations after this sequence belong to it
	Active slots.Set // slots
	Ranks  slots.Set // the same as ranks of the group
	N      int       // members
	Fail   string    // not empty: the group is failed for good from here on
	Lost   []int     // ranks that the version before had and this one has not

	peers     []*peer // by rank; nil: not active
	remotes   []*peer
	locals    []*peer
	digest    uint64
	multiHost bool // the members are on several
	next      atomic.Pointer[Version]

	planner, gpuPlanner *plan.Planner
}

// Next is the version after this one, nil if this is the last: operations after its From have moved there.
func (v *Version) Next() *Version { return v.next.Load() }

// cut is the last operation of v that is decided, if v is over. A later version may take back what an earlier cut gave:
// nobody had returned from it, and those who could have supplied it are dead.
func (v *Version) cut() (seq uint64, over bool) {
	for n := v.next.Load(); n != nil; n = n.next.Load() {
		if !over || n.From < seq {
			seq, over = n.From, true
		}
	}
	return seq, over
}

// Retracts says that v, or a version after it, cuts the operation off.
func (v *Version) Retracts(seq uint64) bool {
	if v == nil {
		return false
	}
	cut, over := v.cut()
	return seq > v.From || over && seq > cut
}

// versionOf returns the version of an epoch, or nil if trim has forgotten it.
func (c *common) versionOf(epoch uint64) *Version {
	v := c.first.Load()
	for v != nil && v.Epoch != epoch {
		v = v.next.Load()
	}
	return v
}

// Config makes a Comm.
type Config struct {
	Group  uint64
	Rank   int
	Slots  []int // of all ranks, ascending
	Arena  *Arena
	Words  []byte // the host's shared words, or private memory of WordsBytes where no peer shares memory
	Shape  Shape
	Retain int // bytes up to which class (a) skips the completion hop; at most a slot

	// MaxExchange lets an Exchange give so many bytes even if the slots are smaller. Its parts then lie in a block.
	MaxExchange int

	// Regions is where this rank registers the memory that members of other hosts read. It must be set on all members or on none.
	// Without it, Member.Remote is not used: reads travel in frames, and a rank serves them when it calls Step. That
	// slower form is deprecated, and stays only for programs that were written against it.
	Regions device.Registry
	// InlineBytes is the size up to which data for another host travels in a frame instead (default and most: plan.InlineBytes).
	InlineBytes int
	// PushBytes, if it is not 0, makes the pieces smaller in which a schedule pushes large data. It must be equal on all members.
	PushBytes int

	Plan     plan.ID // forced
	AnyOrder bool
	Log      *slog.Logger // is told each choice of a plan once; may be nil
}

// Comm runs the operations of one group. It orders them, agrees on their outcome with the other members, and takes them across
// failures. Their data moves on a path (path.go).
//
// Step and Restart are for one goroutine at a time; Frame, Install, Close and the other methods may run beside it.
type Comm struct {
	common
	paths  paths
	framed *framed // nil if the caller has supplied Config.Regions

	generation uint64
	control    Word

	failed       atomic.Bool
	entered      atomic.Uint64 // stamp of the last operation that waits for its slot
	reportedDone atomic.Uint64 // done that remotes have been told

	status      statusPage
	coreSharers []int // ranks that may share our core
}

// New makes the Comm of a group whose first version is v. done is the sequence at which this rank starts.
func New(cfg Config, epoch, done uint64, members []Member) (*Comm, error) {
	// What is retained must be whole: in the slot for those of the host, in one frame for whom it is forwarded to.
	cfg.Retain = min(cfg.Retain, cfg.Shape.eager(), wire.MaxPayload-callBytes)
	if cfg.InlineBytes <= 0 || cfg.InlineBytes > plan.InlineBytes {
		cfg.InlineBytes = plan.InlineBytes
	}
	m := cfg.Arena.Memory
	if m == nil {
		m = machine{}
	}
	own, err := cfg.Arena.alloc(m, cfg.Group, cfg.Shape, done)
	if err != nil {
		return nil, err
	}
	x := controlTable{m, cfg.Words}
	off, use, err := x.claim(cfg.Group)
	if errors.Is(err, errControlTableFull) && cfg.Arena.Locals != nil {
		x.sweep(append(cfg.Arena.Locals(), cfg.Arena.mem[:dirBytes]))
		off, use, err = x.claim(cfg.Group)
	}
	if err != nil {
		cfg.Arena.free(m, cfg.Group)
		return nil, err
	}
	c := &Comm{common: common{cfg: cfg, mem: m, size: cfg.Shape.Size, own: own, controlOffset: off}, generation: use, control: m.Word64(cfg.Words, off), status: own.status}
	c.init()
	c.paths.init(&c.common)
	c.reportedDone.Store(done)
	if cfg.Regions == nil {
		c.framed = newFramed(&c.common)
		c.cfg.Regions = c.framed.table
	}
	v := c.version(nil, epoch, done, members)
	c.first.Store(v)
	c.cur.Store(v)
	c.status.version(v, cfg.Slots)
	c.rearm(v)
	return c, nil
}

// version makes a Version; peers that the version before has too keep their state.
func (c *Comm) version(before *Version, epoch, from uint64, members []Member) *Version {
	v := &Version{Epoch: epoch, From: from, peers: make([]*peer, c.size)}
	for _, m := range members {
		var p *peer
		if before != nil {
			if q := before.peers[m.Rank]; q != nil && q.Inc == m.Inc {
				p = q
			}
		}
		if p == nil {
			p = &peer{Member: m}
			p.done.Store(from)
			if c.framed != nil && m.Send != nil {
				p.Remote = framedRemote{c.framed, p}
			}
		}
		v.peers[m.Rank] = p
		v.Ranks.Add(m.Rank)
		v.Active.Add(m.Slot)
		v.N++
		v.multiHost = v.multiHost || m.Host != members[0].Host
		switch {
		case m.Rank == c.cfg.Rank:
		case m.Arena != nil:
			v.locals = append(v.locals, p)
		default:
			v.remotes = append(v.remotes, p)
		}
	}
	if before != nil {
		for r, p := range before.peers {
			if p != nil && (v.peers[r] == nil || v.peers[r].Inc != p.Inc) {
				v.Lost = append(v.Lost, r)
			}
		}
	}
	v.digest = v.Active.Digest()
	c.own.allLocalEpoch.Store(v.allLocalEpoch())
	return v
}

// near is the epoch of a version whose members all share memory with this rank, else 0.
func (v *Version) allLocalEpoch() uint64 {
	if len(v.remotes) > 0 {
		return 0
	}
	return v.Epoch
}

// index is how many members are before a rank.
func (v *Version) index(rank int) (i int) {
	for _, p := range v.peers[:rank] {
		if p != nil {
			i++
		}
	}
	return i
}

// Failed says that the group is failed for good, and that the versions lead to the one that says why.
func (c *Comm) Failed() bool { return c.failed.Load() }

// Current is the last version installed.
func (c *Comm) Current() *Version { return c.cur.Load() }

// Remote says that some member's data comes in frames.
func (c *Comm) Remote() bool { return len(c.cur.Load().remotes) > 0 }

// Untold says that remote members do not know yet how far we are.
func (c *Comm) Untold() bool {
	return c.own.done.Load() > c.reportedDone.Load() && len(c.cur.Load().remotes) > 0
}

// Tidy forgets versions that every member has left behind, and memory that was not used since the last call. It says whether
// anything is left.
func (c *Comm) Tidy() bool {
	c.trim()
	c.inbox.collect(c.cur.Load())
	more := c.inbox.tidy()
	return c.Blocks().Tidy() || more || c.first.Load() != c.cur.Load()
}

// Done is the sequence up to which this rank has returned.
func (c *Comm) Done() uint64 { return c.own.done.Load() }

// Install ends the current version at the cut and starts the next one. fail: the group is failed for good.
func (c *Comm) Install(epoch, cut uint64, members []Member, fail string) *Version {
	before := c.cur.Load()
	v := c.version(before, epoch, cut, members)
	v.Fail = fail
	c.cur.Store(v)
	before.next.Store(v)
	if fail != "" {
		c.failed.Store(true)
	}
	c.rearm(v)
	c.inbox.prune()
	c.Wake()
	c.status.version(v, c.cfg.Slots)
	return v
}

// trim forgets the versions that no survivor needs. The memory of a dead rank goes with the last version that had it.
func (c *Comm) trim() {
	for v := c.first.Load(); c.leftBehind(v); v = c.first.Load() {
		c.first.CompareAndSwap(v, v.next.Load())
	}
}

// leftBehind reports whether v is over, and all its members that are still in the group have completed its last operation. The others
// are not waited for: their progress has stopped, and this rank no longer answers them.
func (c *Comm) leftBehind(v *Version) bool {
	cut, over := v.cut()
	if !over || c.own.done.Load() < cut {
		return false
	}
	for r, p := range c.cur.Load().peers {
		if p == nil || p != v.peers[r] || r == c.cfg.Rank {
			continue
		}
		done := p.done.Load()
		if p.Arena != nil {
			if a, _ := c.bind(p); a != nil {
				done = a.done.Load()
			}
		}
		if done < cut {
			return false
		}
	}
	return true
}

// rearm makes the host's word "nothing decided after the cut" of version v, unless it is there already or further, or is
// another group's by now.
func (c *Comm) rearm(v *Version) {
	for {
		w := c.control.Load()
		d := controlWord(w)
		if d.generation() == c.generation && !behind(d.epoch(), v.Epoch, epochBits) || d.generation() != c.generation && !behind(d.generation(), c.generation, generationBits) {
			return
		}
		if c.control.CompareAndSwap(w, uint64(decided(c.generation, v.Epoch, v.From))) {
			return
		}
	}
}

// ours says that the word is this group's still, and of this version.
func (c *Comm) isCurrent(d controlWord, v *Version) bool {
	return d.generation() == c.generation && d.epoch() == v.Epoch&(1<<epochBits-1)
}

// CloseWord stops decisions until the view of epoch is installed, and returns for each living member of this host that
// alive names (by rank) the sequence up to which it may have returned.
func (c *Comm) CloseWord(epoch uint64, alive func(rank int) bool) (done map[int]uint64) {
	v := c.cur.Load()
	var w uint64
	for {
		w = c.control.Load()
		if !c.isCurrent(controlWord(w), v) {
			break
		}
		// A host-mate may be ahead of us and have promised a later view: what it vouched for must stay.
		if cl := controlWord(w).closed(); cl != 0 && !behind(cl, closedFor(epoch), 15) {
			break
		}
		if n := w&^0xffff | closedFor(epoch); c.control.CompareAndSwap(w, n) {
			w = n
			break
		}
	}
	done = map[int]uint64{}
	put := func(r int, a *area) {
		if a == nil {
			return // it has no memory for the group yet, so it has returned from nothing
		}
		completing := a.completing.Load()
		done[r] = c.reached(controlWord(w), v, completing, a.done.Load())
	}
	put(c.cfg.Rank, c.own)
	for _, p := range v.locals {
		if alive(p.Rank) {
			if _, err := c.bind(p); err == nil {
				put(p.Rank, p.area.Load())
			}
			if _, ok := done[p.Rank]; !ok {
				done[p.Rank] = v.From
			}
		}
	}
	return done
}

// Left is the last operation from which one that has died had returned, 0 if there is none or if this rank may need more for it.
// Who ends right after an operation, because that was its last, leaves all that the others need to complete it, if they read its
// memory. They need not hear of its death there: a rank may say that it has returned from it as well. That does not hold as
// long as it may lack something of a version with members whose data comes in frames: they may be gone, too.
func (c *Comm) Left(alive func(rank int) bool) (seq uint64) {
	for v := c.first.Load(); v != nil; v = v.next.Load() {
		if len(v.remotes) > 0 {
			return 0
		}
		for _, p := range v.locals {
			if alive(p.Rank) {
				continue
			}
			a, _ := c.bind(p) // in a group's first operation this rank may not have read the peer yet
			if a == nil {
				continue
			}
			n := a.done.Load()
			if cut, over := v.cut(); over { // what it did after that, the others have not done with it
				n = min(n, cut)
			}
			seq = max(seq, n)
		}
	}
	return seq
}

// reached is the sequence up to which a rank may have returned, where the word says d: what it is about to complete counts as
// far as it is decided.
func (c *Comm) reached(d controlWord, v *Version, completing, done uint64) uint64 {
	if c.isCurrent(d, v) && behind(d.seq(), completing, decSeqBits) {
		completing -= (completing - d.seq()) & (1<<decSeqBits - 1)
	}
	return max(completing, done) // done is more of a newcomer, or of one that has long returned
}

// Reopen takes a close for a view that is installed back.
func (c *Comm) Reopen(installed uint64) {
	for {
		w := c.control.Load()
		cl := controlWord(w).closed()
		if controlWord(w).generation() != c.generation || cl == 0 || behind(closedFor(installed), cl, 15) {
			return
		}
		if c.control.CompareAndSwap(w, w&^0xffff) {
			c.Wake()
			return
		}
	}
}

// Finished says that every member has returned from all that this rank has returned from, and has been told so of us: it
// needs nothing any more of this rank.
func (c *Comm) Finished() bool {
	v, done := c.cur.Load(), c.own.done.Load()
	for _, p := range v.remotes {
		if p.done.Load() < done {
			return false
		}
	}
	for _, p := range v.locals {
		// Looked up again: it may have given its area back, which tells the same.
		if a, err := find(c.mem, p.Arena, c.cfg.Group, c.cfg.Shape); err == nil && a != nil && a.done.Load() < done {
			return false
		}
	}
	return !c.Untold()
}

// Release gives the group's memory back. No operation may be under way, here or at a peer. over: every member has made the
// group and closed it, or it has failed, so that nothing is ever decided in it again; then the last of this host gives the
// host's word back too. Where one of them dies in between, it stays taken until no other is free (sweep).
func (c *Comm) Release(over bool) {
	c.cfg.Arena.Registered.DropGroup(c.cfg.Group)
	c.Blocks().Close()
	c.cfg.Arena.free(c.mem, c.cfg.Group)
	if !over {
		return
	}
	for _, p := range c.cur.Load().locals {
		if a, err := find(c.mem, p.Arena, c.cfg.Group, c.cfg.Shape); a != nil || err != nil {
			return
		}
	}
	controlTable{c.mem, c.cfg.Words}.release(c.controlOffset, c.cfg.Group)
}
