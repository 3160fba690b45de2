package collectives

import (
	"errors"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/slots"
)

// Member is a connected process that belongs to a version of the group.
type Member struct {
	Rank  int // in the group
	Slot  int
	Inc   uint32
	Arena []byte                    // its shared memory; nil if it is on another host
	Send  func(*device.Frame) error // sends a frame to the member; nil if the member is this rank

	Gathers bool          // Send understands Frame.Pieces and Frame.Cork
	Remote  device.Remote // reads the memory that the member has registered in its Config.Regions; schedules need it for local members too
	Private Private       // reads its private memory; nil disables the single-copy path

	// These fields are the planner's input (plan.Member). Every member must see the same values.
	Host  uint64
	Cores int
	Costs plan.Costs
	RDMA  plan.RDMACosts

	Addresses int
}

// peer is this rank's state for one member. It is kept from version to version while the member's incarnation is the same.
type peer struct {
	Member
	area atomic.Pointer[area]
	done atomic.Uint64 // for a remote member: the last operation that it has reported complete
	acks peerAcks

	asked atomic.Uint64 // the last operation whose frames it wants directly (ask.go)

	idleQueues []device.Queue // queues of Member.Remote that can be reused; owned by the driver
	landing    device.Landing // the receives that a schedule has posted for this member's frames
	streams    device.Landing // the receives that are posted for its streams (instream.go)
}

// completed records that the peer has completed all operations up to seq.
func (p *peer) completed(seq uint64) { raise(&p.done, seq) }

// raise atomically sets a counter to n, unless it is higher already.
func raise(counter *atomic.Uint64, n uint64) {
	for old := counter.Load(); n > old && !counter.CompareAndSwap(old, n); old = counter.Load() {
	}
}

// Version is the set of members that a group has between two cuts. Versions form a list, from the oldest that is still needed to the
// current one. The exported fields do not change after Install has returned, so any goroutine may read them.
type Version struct {
	Epoch  uint64    // the epoch of the view change that created the version
	From   uint64    // the cut: operations after this sequence number belong to the version
	Active slots.Set // the members, as world ranks
	Ranks  slots.Set // the members, as group ranks
	N      int       // the number of members
	Fail   string    // if not empty, why the group has failed permanently
	Lost   []int     // the group ranks that had a member in the previous version, and have lost it

	peers        []*peer // by rank; nil for an inactive rank
	remotes      []*peer
	locals       []*peer
	lowerRemotes int // the number of remote members with a lower rank than this one
	digest       uint64
	multiHost    bool     // the members are on several hosts
	hosts        *hostMap // nil if the members send all frames directly
	next         atomic.Pointer[Version]

	planner, gpuPlanner *plan.Planner
}

// Next returns the version that follows v, or nil if v is current. Operations after Next().From belong to a later version than v.
func (v *Version) Next() *Version { return v.next.Load() }

// cut returns the last operation that completes in v, and whether v has ended. That operation is the lowest From of all later versions, not
// just that of the next one. A later view change lowers an earlier cut if no survivor had returned from its last operations, and the ranks
// that held their data have died.
func (v *Version) cut() (seq uint64, ended bool) {
	for n := v.next.Load(); n != nil; n = n.next.Load() {
		if !ended || n.From < seq {
			seq, ended = n.From, true
		}
	}
	return seq, ended
}

// Retracts reports whether a view change has cut off operation seq: whether seq lies above the cut at which v, or any later version, began.
// It is false if v is nil.
func (v *Version) Retracts(seq uint64) bool {
	if v == nil {
		return false
	}
	cut, ended := v.cut()
	return seq > v.From || ended && seq > cut
}

// versionOf returns the version of an epoch, or nil if trim has dropped it.
func (c *common) versionOf(epoch uint64) *Version {
	v := c.first.Load()
	for v != nil && v.Epoch != epoch {
		v = v.next.Load()
	}
	return v
}

// Config configures a Comm.
type Config struct {
	Group  uint64
	Rank   int
	Slots  []int // the world rank of each group rank, ascending
	Arena  *Arena
	Words  []byte // the host's control table, or WordsBytes of private memory if no peer shares memory
	Shape  Shape
	Retain int // the size up to which an operation may retain its data and skip the completion hop; at most a staging buffer

	// AskAfter is how long an operation waits before it suspects a gateway, and asks for direct frames (default 1 s).
	AskAfter time.Duration

	// MaxExchange is the most bytes that an Exchange may send, if that exceeds a staging buffer. Its parts are then stored in a block.
	MaxExchange int

	// Regions is where this rank registers the memory that remote members read. It must be set on all members or on none. If it is nil,
	// Member.Remote is not used, all data is pushed in frames, and operations on GPU memory are refused.
	Regions device.Registry
	// InlineBytes limits the size up to which data for a remote member is copied into a frame. Larger data is pushed in several frames, or
	// the member reads it. The default and maximum is plan.InlineBytes.
	InlineBytes int
	// PushBytes, if not 0, limits the size of the pieces in which large data is pushed. It must be equal on all members.
	PushBytes int

	Plan     plan.ID // forces an algorithm; plan.Auto lets the planner choose
	AnyOrder bool
	Log      *slog.Logger // logs each choice of an algorithm once; may be nil
}

// Comm runs the operations of one group. It orders them, agrees on their outcome with the other members, and carries them across view
// changes. Their data moves on a path (path.go).
//
// Start, Step and Restart must be called by one goroutine at a time, the driver. Frame, Install, CloseWord and Reopen may run concurrently
// with them, on the event loop.
type Comm struct {
	common
	paths paths

	generation uint64
	control    Word

	failed       atomic.Bool
	entered      atomic.Uint64 // the stamp of the last operation that had to wait for its staging buffer to become free
	reportedDone atomic.Uint64 // the last completed operation that the remote members have been told of directly
	toTell       atomic.Uint64 // the last that Tell has tried to send
	toldAsking   atomic.Uint64 // the last that it has sent with a request for an answer
	nextAck      int           // the index among the remote members at which Acknowledge goes on; owned by the event loop

	status      statusPage
	coreSharers []int // ranks that may run on this rank's core; see Cores
}

// New returns the Comm of a group whose first version has the given epoch and members. Its first operation is done+1.
func New(cfg Config, epoch, done uint64, members []Member) (*Comm, error) {
	cfg.Retain = min(cfg.Retain, cfg.Shape.maxRetained())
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
	c := &Comm{
		common:     common{cfg: cfg, mem: m, size: cfg.Shape.Size, own: own, controlOffset: off},
		generation: use, control: m.Word64(cfg.Words, off), status: own.status,
	}
	c.init()
	c.paths.init(&c.common)
	c.reportedDone.Store(done)
	c.toldAsking.Store(done)
	v := c.version(nil, epoch, done, members)
	c.first.Store(v)
	c.cur.Store(v)
	c.status.version(v, cfg.Slots)
	c.rearm(v)
	return c, nil
}

// version creates a Version. Members that were in the previous version keep their peer state.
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
			if c.cfg.Regions == nil { // nothing can be read, so plan as if there were one TCP connection
				p.RDMA, p.Addresses = plan.RDMACosts{}, 1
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
			if m.Rank < c.cfg.Rank {
				v.lowerRemotes++
			}
		}
	}
	if before != nil {
		for r, p := range before.peers {
			if p != nil && (v.peers[r] == nil || v.peers[r].Inc != p.Inc) {
				v.Lost = append(v.Lost, r)
			}
		}
	}
	v.digest, v.hosts = v.Active.Digest(), mapHosts(v, c.cfg.Rank, c.cfg.Group)
	c.own.allLocalEpoch.Store(v.allLocalEpoch())
	return v
}

// allLocalEpoch returns v's epoch if all its members share memory with this rank, and 0 otherwise.
func (v *Version) allLocalEpoch() uint64 {
	if len(v.remotes) > 0 {
		return 0
	}
	return v.Epoch
}

// remoteAfter returns the remote members in the order of a ring that starts after this rank.
func (v *Version) remoteAfter(i int) *peer { return v.remotes[(v.lowerRemotes+i)%len(v.remotes)] }

// index returns the number of members with a lower rank.
func (v *Version) index(rank int) (i int) {
	for _, p := range v.peers[:rank] {
		if p != nil {
			i++
		}
	}
	return i
}

// Failed reports whether the group has failed permanently. If so, a Version with the reason in Fail has been installed.
func (c *Comm) Failed() bool { return c.failed.Load() }

// Current returns the last version that was installed.
func (c *Comm) Current() *Version { return c.cur.Load() }

// Remote reports whether the current version has a member that shares no memory with this rank.
func (c *Comm) Remote() bool { return len(c.cur.Load().remotes) > 0 }

// Untold reports whether this rank has completed operations that Tell has not yet reported to the remote members.
func (c *Comm) Untold() bool {
	return c.own.done.Load() > c.reportedDone.Load() && len(c.cur.Load().remotes) > 0
}

// Tidy drops the versions that no member needs, and frees memory that was not used since the last call. It reports whether a later call may
// free more.
func (c *Comm) Tidy() bool {
	c.hostAcks.read(c.cur.Load())
	c.trim()
	c.inbox.collect(c.cur.Load())
	more := c.inbox.tidy()
	return c.Blocks().Tidy() || more || c.first.Load() != c.cur.Load()
}

// Done returns the last operation that this rank has completed.
func (c *Comm) Done() uint64 { return c.own.done.Load() }

// Install ends the current version at the cut, starts the next one, and wakes the waiters. If fail is not empty, the group fails
// permanently with that reason. Acknowledge must be called afterwards, since a host's acknowledgement counts only in its version.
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

// trim drops the versions that no survivor needs any more. Dropping the last version that had a dead rank also releases the reference to
// that rank's shared memory.
func (c *Comm) trim() {
	for v := c.first.Load(); c.leftBehind(v); v = c.first.Load() {
		c.first.CompareAndSwap(v, v.next.Load())
	}
}

// leftBehind reports whether v has ended, and all of its members that are still in the group have completed its last operation. Members
// that have left the group are not waited for: they make no more progress, and this rank no longer answers them.
func (c *Comm) leftBehind(v *Version) bool {
	cut, ended := v.cut()
	if !ended || c.own.done.Load() < cut {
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

// rearm opens the control word for version v, with v's cut as the last decided operation. It does nothing if the word has reached that
// version already, or now belongs to another group.
func (c *Comm) rearm(v *Version) {
	for {
		w := c.control.Load()
		d := controlWord(w)
		reached := d.epoch() != 0 && !behind(d.epoch(), epochTag(v.Epoch), epochBits)
		if d.generation() == c.generation && reached ||
			d.generation() != c.generation && !behind(d.generation(), c.generation, generationBits) {
			return
		}
		if c.control.CompareAndSwap(w, uint64(decided(c.generation, v.Epoch, v.From))) {
			return
		}
	}
}

// isCurrent reports whether a control word still belongs to this group, and to version v.
func (c *Comm) isCurrent(d controlWord, v *Version) bool {
	return d.generation() == c.generation && d.epoch() == epochTag(v.Epoch)
}

// CloseWord stops all decisions on this host until the view of the given epoch is installed. It returns, by rank, the last operation from
// which each member may have returned. The result covers this rank, and the local members for which alive is true.
func (c *Comm) CloseWord(epoch uint64, alive func(rank int) bool) (done map[int]uint64) {
	v := c.cur.Load()
	var w uint64
	for {
		w = c.control.Load()
		if !c.isCurrent(controlWord(w), v) {
			break
		}
		// A local member may already have closed the word for a later view change. Its promise depends on the word staying closed for that
		// view, so do not overwrite its mark.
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
			return // the member has not created the group yet, so it has returned from nothing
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

// Left returns the last operation that a dead local member had completed, or 0 if there is none.
//
// A process that exits right after its last operation leaves all that the others need in its shared memory. They may therefore count that
// operation as their own progress, and complete it without an error. That is not safe while a version in use has remote members, because
// data that the dead process had to send to them may be lost. Left then returns 0.
func (c *Comm) Left(alive func(rank int) bool) (seq uint64) {
	for v := c.first.Load(); v != nil; v = v.next.Load() {
		if len(v.remotes) > 0 {
			return 0
		}
		for _, p := range v.locals {
			if alive(p.Rank) {
				continue
			}
			a, _ := c.bind(p) // during a group's first operation, this rank may not have looked up the peer's area yet
			if a == nil {
				continue
			}
			n := a.done.Load()
			if cut, ended := v.cut(); ended { // operations after the cut do not belong to this version, even if the peer completed them
				n = min(n, cut)
			}
			seq = max(seq, n)
		}
	}
	return seq
}

// reached returns the last operation from which a rank may have returned. A rank announces an operation just before it tries to decide it,
// so the announced operation counts only if the control word d shows it as decided.
func (c *Comm) reached(d controlWord, v *Version, completing, done uint64) uint64 {
	if c.isCurrent(d, v) && behind(d.seq(), completing, decSeqBits) {
		completing -= (completing - d.seq()) & (1<<decSeqBits - 1)
	}
	return max(completing, done) // done is the higher one for a joiner, and for a rank whose last decision was long ago
}

// Reopen reopens the control word if it was closed for the view of epoch installed, or for an earlier one.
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

// Finished reports whether no member needs anything more from this rank: each has completed all operations that this rank has, and has been
// told of this rank's progress.
func (c *Comm) Finished() bool {
	v, done := c.cur.Load(), c.own.done.Load()
	c.hostAcks.read(v)
	for _, p := range v.remotes {
		if p.done.Load() < done {
			return false
		}
	}
	for _, p := range v.locals {
		// Look the area up again. A member that has released it has finished too.
		if a, err := find(c.mem, p.Arena, c.cfg.Group, c.cfg.Shape); err == nil && a != nil && a.done.Load() < done {
			return false
		}
	}
	return !c.Untold()
}

// Release frees the group's memory. No operation may be running, here or at a peer.
//
// The parameter final tells that nothing will ever be decided in the group again, because it has failed, or all members have created and
// closed it. The last member of the host then frees the control word too. If a member dies first, the word stays allocated until the table
// is full and is swept.
func (c *Comm) Release(final bool) {
	c.cfg.Arena.Registered.DropGroup(c.cfg.Group)
	c.Blocks().Close()
	c.cfg.Arena.free(c.mem, c.cfg.Group)
	if !final {
		return
	}
	for _, p := range c.cur.Load().locals {
		if a, err := find(c.mem, p.Arena, c.cfg.Group, c.cfg.Shape); a != nil || err != nil {
			return
		}
	}
	controlTable{c.mem, c.cfg.Words}.release(c.controlOffset, c.cfg.Group)
}
