package collectives

import (
	"fmt"
	"time"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device/host"
	"github.com/serry-project/serry/internal/blocks"
	"github.com/serry-project/serry/internal/dtype"
	"github.com/serry-project/serry/internal/faultpoint"
	"github.com/serry-project/serry/internal/gpu"
	"github.com/serry-project/serry/internal/slots"
)

// Status is what a Step came to.
type Status uint8

// The statuses. After Moved the caller restarts the operation in the next version or fails it; Mismatch, Failed and Broken are
// explained by Op.Err.
const (
	Blocked  Status = iota // nothing to do until something changes
	Progress               // moved, and may move again at once
	Done                   // completed: the result is in place
	Moved                  // its version has ended before it
	Mismatch               // a peer does not run the same program: the group must be failed, alike on all
	Failed                 // this operation fails, alike on all (its only source is gone)
	Broken                 // this rank's GPU has failed: the rank must leave, so that the others can go on
)

// ErrSourceLost is an operation whose only source died before it had given its data to all.
type ErrSourceLost struct {
	Kind  Kind
	Rank  int
	Epoch uint64 // of the set without it that would have gone on
}

func (e *ErrSourceLost) Error() string {
	return fmt.Sprintf("serry: %v: the root (group rank %d) was lost, and no survivor has its data", e.Kind, e.Rank)
}

// Op is one operation under way. The zero value is ready for Start; it may be reused after it ended.
type Op struct {
	Call
	Seq         uint64
	Phase       uint8
	Provisional bool // first half of a pair: it is not decided by itself
	Keep        bool // a redo may come: the input must survive (in place, it is staged)
	Ver         *Version
	Err         error

	h         header
	slot      int // its index
	in, out   buffer
	staged    []byte // a copy of the input, or what it is times the factor
	copied    []byte // memory for that, to be used again
	lent      *Heap  // if it lies there
	own       buffer // parted operations: what this rank gives to itself, from ownAt on
	ownAt     int
	kept      []byte // a copy of that
	offs      []int  // of the parts for each rank in the input
	parts     []*part
	single    bool // it goes as one
	two       bool // in two shots
	direct    bool // others read its input where it lies
	sealed    bool // of these two, which seal late
	chunks    int  // of ours
	published int
	consumed  int // rounds
	rounds    int // known when all have arrived with their lengths
	spread    int // parted operations: chunks of a contribution
	column    int // parted operations: where in a chunk of a rank after it that lies which is for this rank
	arrived   int
	sentTo    int
	held      int           // remote members that have been told that we hold all, and one: the local ones
	asked     time.Duration // when we last asked for what a lost member owed us
	asks      int           // how often
	balanced  bool          // all parts of an AllToAll fit
	decided   bool
	pulled    bool
	lending   lending

	spilled *blocks.Block // holds the parts of an exchange that is larger than its slot
	pool    *blocks.Pool  // which it goes back to

	plan      plan.ID
	planner   *plan.Planner // that chose it
	widen     int           // a partial sum is so many times as large as its elements
	run       *run          // while it is in its schedule
	stuck     time.Duration // since when it has not moved there
	announced slots.Set     // ranks that were sent the call

	remote remote
	holds  bool // an exchange has a completion hop although all ranks share memory
	gpu    gpuOp
}

// Start begins operation seq of version v, the last that the caller has taken notice of: if it is over, the operation
// moves on before anything of it is published.
func (c *Comm) Start(o *Op, seq uint64, v *Version) error {
	if err := o.check(c.size, c.cfg.Rank); err != nil {
		return err
	}
	if !o.Host && (o.GPU || gpu.Loaded()) {
		if err := c.startOnGPU(o); err != nil {
			return err
		}
	}
	if !o.gpu.on && (o.Kind >= Exchange || o.length(c.cfg.Rank) > c.cfg.Shape.eager()) {
		if err := c.fits(o, v); err != nil {
			return err
		}
	}
	o.Seq, o.slot = seq, c.slotOf(seq, o.Phase)
	if o.enter(c, v); o.gpu.on {
		return c.reserveOnGPU(o)
	}
	return nil
}

// fits finds what the group's slots are too small for.
func (c *Comm) fits(o *Op, v *Version) error {
	slot, n := c.cfg.Shape.SlotBytes, 0
	bad := func(f string, a ...any) error {
		return &ErrBadCall{o.Kind, fmt.Sprintf(f+": create the group with a larger SlotBytes", a...)}
	}
	switch {
	case o.Kind == Exchange:
		for r, x := range o.InParts {
			if v.Ranks.Has(r) {
				n += x
			}
		}
		if most := max(slot, c.cfg.MaxExchange); n > most {
			return bad("%d bytes to send, the group's slots hold %d", n, most)
		}
		return c.spill(o, n)
	case !o.Kind.parted() && o.Kind != AllToAll:
		n = c.chunksOf(o.Kind, o.length(c.cfg.Rank))
	default:
		if n = c.roundsOf(o, v); n == 0 {
			return bad("the group's slots of %d bytes are too small for parts of %d ranks", slot, c.size)
		}
	}
	if n > maxChunks {
		return bad("%d bytes are %d chunks of the group's slots of %d bytes, at most %d are possible", o.length(c.cfg.Rank), n, slot, maxChunks)
	}
	return nil
}

// Restart moves an operation to the version after its own, from the beginning.
func (c *Comm) Restart(o *Op) {
	o.enter(c, o.Ver.next.Load())
}

func (o *Op) enter(c *Comm, v *Version) {
	// What we were about to complete in a version that ended before it, we shall not.
	if n := max(v.From, c.own.done.Load()); o.Ver != v && c.own.completing.Load() > n && o.Seq > n {
		c.own.completing.Store(n)
	}
	o.Ver, o.Err = v, nil
	o.remote.end()
	o.lending.takeBack()
	o.lending = lending{open: o.copies() >= c.cfg.Shape.leastLent()}
	o.header(&o.h, c.cfg.Rank, o.Phase, o.gpu.on)
	o.offs = o.offs[:0]
	if o.InParts != nil {
		at := 0
		for r, x := range o.InParts {
			o.offs = append(o.offs, at)
			if o.Kind != Exchange || v.Ranks.Has(r) {
				at += x
			}
		}
		if o.Kind == Exchange {
			o.h.length = uint64(at) // without the ranks that are not active
		}
	}
	if o.Kind == AllToAll {
		o.h.balance = o.balanceOf(c.cfg.Rank, &v.Ranks)
	}
	o.published, o.consumed, o.rounds, o.arrived, o.sentTo = 0, 0, 0, 0, 0
	o.held, o.asked, o.balanced, o.decided, o.pulled, o.two, o.direct, o.sealed = 0, 0, false, false, false, false, false, false
	if o.holds = false; o.run != nil {
		o.run.end()
	}
	if c.choose(o); o.plan.Scheduled() {
		o.stuck, o.announced = 0, slots.Set{}
	}
	o.remote.used = len(v.remotes) > 0 || o.plan.Scheduled()
	if len(v.remotes) > 0 {
		if len(o.parts) != c.size {
			o.parts = make([]*part, c.size)
		}
		clear(o.parts)
	}
	if o.gpu.on {
		o.enterOnGPU(c)
		return
	}
	if o.in.one, o.out.one = o.In, o.Out; o.Ins != nil || o.Outs != nil || o.staged != nil || o.Reduce == dtype.PremulSum {
		o.in, o.out = buffer{one: o.In, many: o.Ins}, buffer{one: o.Out, many: o.Outs}
		if o.staged == nil && o.Reduce == dtype.PremulSum && o.Kind.reduces() {
			c.scale(o)
		}
		if o.staged != nil {
			o.in = buffer{one: o.staged}
		}
	}
	o.out.far = o.Call.out >= leastFar() && !o.Kind.reduces()
	switch {
	case o.Kind.parted():
		o.enterParts(c)
		return
	case o.Kind == AllToAll:
		o.enterAllToAll(c)
		return
	}
	n := int(o.h.length)
	o.single, o.chunks = n <= c.eager(o.Kind), c.chunksOf(o.Kind, n)
	switch {
	case o.plan.Scheduled():
	case o.Kind == AllGather && o.Call.out > c.cfg.Shape.eager() && !o.keeps(c.cfg.Rank): // it may lie in the place of another's part
		c.stage(o)
	case o.Kind != AllReduce || o.single:
	case len(v.locals) > 0 && (o.Keep || len(v.remotes) > 0): // the output changes while a redo, or a link, may need the input
		c.stage(o)
	case !o.in.same(0, &o.out, 0, n):
		c.stage(o)
	}
}

// keeps says that the input of an AllGather is this rank's part of the output.
func (o *Op) keeps(rank int) bool {
	at := 0
	for _, n := range o.OutParts[:rank] {
		at += n
	}
	return o.in.same(0, &o.out, at, o.Call.in)
}

// eager is up to how many bytes a contribution lies whole in the slot (an exchange: or in a block), to be taken after the decision.
func (c *Comm) eager(k Kind) int {
	if k == Exchange {
		return maxPart
	}
	return c.cfg.Shape.eager()
}

func (c *Comm) chunksOf(k Kind, n int) int {
	if n <= c.eager(k) {
		return 1
	}
	chunk := c.cfg.Shape.chunk()
	return (n + chunk - 1) / chunk
}

// End forgets the buffers of an operation that is over. Its reads are cancelled, and other hosts cannot read it any more; so with
// Config.Regions the first half of a pair must not end before the second.
func (o *Op) End() {
	o.remote.end()
	o.lending.takeBack()
	if o.run != nil {
		o.run.end()
	}
	if o.Kind.parted() || o.Ins != nil || o.Outs != nil || o.gpu.on {
		o.in, o.out, o.own, o.kept = buffer{}, buffer{}, buffer{}, nil
	}
	if o.gpu.on {
		o.gpu.end()
	}
	switch {
	case o.lent != nil:
		o.lent.Free(o.copied)
		o.copied, o.lent = nil, nil
	case cap(o.copied) > keptCopy:
		o.copied = nil
	}
	if o.spilled != nil {
		o.pool.Put(o.spilled)
		o.spilled = nil
	}
	o.Call = Call{}
	o.in.one, o.out.one, o.staged = nil, nil, nil
	clear(o.parts)
}

// Given is the bytes that this rank gives to it.
func (o *Op) Given() int { return int(o.h.length) }

// Published says that this rank has arrived at the operation.
func (o *Op) Published() bool { return o.published > 0 }

// Sent says that all that peers need from this rank has left it.
func (o *Op) Sent() bool { return o.published == o.chunks && o.sentTo == len(o.Ver.remotes) }

// Brief says that members of other hosts take part, and that no step of it takes long.
func (o *Op) Brief() bool {
	return (len(o.Ver.remotes) > 0 || o.gpu.on) && o.Kind != Exchange && !o.Bulk() && (o.plan.Scheduled() || max(o.Call.in, o.Call.out) <= eagerBytes)
}

// Quiet says that nobody waits for this rank any more in the operation, until the next one.
func (c *Comm) Quiet(o *Op) bool {
	return o.single && o.published > 0 && len(o.Ver.remotes) == 0 && o.Kind != AllToAll && c.allSingle(o)
}

// Step takes an operation as far as it goes without waiting. Operations complete in order: only the head, whose
// predecessors are all complete, goes beyond its publication.
func (c *Comm) Step(o *Op, head bool) Status {
	if c.framed != nil {
		c.framed.flush()
	}
	v := o.Ver
	cut, agreed := v.cut()
	if v.Fail != "" || agreed && o.Seq > cut {
		return Moved
	}
	moved := false
	if o.published < o.chunks || o.sentTo < len(v.remotes) {
		if o.published == 0 && !c.reusable(o) {
			c.entered.Store(stampOf(v.Epoch, o.Seq))
			if head && len(v.remotes) > 0 { // they may stand here too, until they hear of us
				c.Tell()
			}
			return Blocked
		}
		if o.lending.open && !o.plan.Scheduled() {
			if st, lent := c.stepLent(o, head); lent {
				return st
			}
		}
		moved = !o.plan.Scheduled() && c.publish(o)
	}
	if o.plan.Scheduled() {
		return c.stepScheduled(o, head, agreed)
	}
	if !head {
		return blockedOr(moved)
	}
	if (len(v.remotes) > 0 || o.remote.pulls) && c.readParts(o) {
		moved = true
	}
	st := c.arrive(o)
	if st == Mismatch {
		return st
	}
	single := c.allSingle(o)
	if !single {
		m, err := c.consume(o)
		if err != nil {
			return c.misfit(o, err)
		}
		moved = moved || m
	}
	if o.arrived < c.size || o.published < o.chunks || (o.two || o.direct) && !o.sealed || o.sentTo < len(v.remotes) {
		if agreed {
			c.ask(o)
		}
		return blockedOr(o.Kind == Broadcast && c.readAhead(o) || moved)
	}
	if !o.balanced && o.Kind == AllToAll {
		ok, err := c.balance(o)
		if err != nil {
			return c.misfit(o, err)
		}
		if !ok {
			return blockedOr(moved) // those whose parts do not fit say so
		}
		o.balanced = true
	}
	if o.remote.fetch != nil {
		if err := c.fetch(o); err != nil {
			return c.misfit(o, err)
		}
	}
	if len(o.remote.reads) > 0 {
		if c.gpus.failure != nil {
			return gpuFailed(o, c.gpus.failure)
		}
		return blockedOr(moved)
	}
	if o.Provisional && c.framed != nil && !o.pulled && !agreed && !c.framed.mayLeave(o) {
		return blockedOr(moved)
	}
	if !o.decided && !o.Provisional {
		if !agreed && !c.heldByAll(o) || !c.decide(o) {
			if err := c.gpus.offerFailure(); err != nil {
				return gpuFailed(o, err)
			}
			return blockedOr(moved)
		}
		o.decided = true
	}
	if (o.Kind == Broadcast || o.Kind == Scatter) && v.peers[o.Root] == nil {
		// Decided like any other: of two ranks neither fails with this while the other learns of a loss.
		o.Err = &ErrSourceLost{o.Kind, o.Root, v.Epoch}
		c.finish(o)
		return Failed
	}
	if !o.pulled {
		if !single {
			if o.consumed < o.rounds {
				return blockedOr(moved)
			}
		} else if err := c.pull(o); err != nil {
			return c.misfit(o, err)
		}
		faultpoint.Hit(faultpoint.PullAfter)
		if !c.still(o) {
			return Blocked // evicted, or about to learn of a new version
		}
		o.pulled = true
	}
	if !o.Provisional {
		c.finish(o)
	}
	return Done
}

// misfit is a call that does not fit those of others, unless they have gone on without us meanwhile: then we have read
// anything.
func (c *Comm) misfit(o *Op, err error) Status {
	if !c.still(o) {
		return Blocked
	}
	o.Err = err
	return Mismatch
}

func blockedOr(moved bool) Status {
	if moved {
		return Progress
	}
	return Blocked
}

// reusable says that every member has completed what the operation's slot held before.
func (c *Comm) reusable(o *Op) bool {
	d := uint64(c.cfg.Shape.Depth)
	if o.Seq <= d || o.Phase > 0 {
		return true
	}
	before := o.Seq - d
	for _, p := range o.Ver.locals {
		if a, _ := c.bind(p); a == nil || a.done.Load() < before {
			return false
		}
	}
	for _, p := range o.Ver.remotes {
		if p.done.Load() < before {
			return false
		}
	}
	return true
}

// arrive looks which members have arrived with all that we need, in rank order, and compares their calls with ours.
func (c *Comm) arrive(o *Op) Status {
	v, stamp := o.Ver, stampOf(o.Ver.Epoch, o.Seq)
	for o.arrived < c.size {
		p := v.peers[o.arrived]
		if p == nil || p.Rank == c.cfg.Rank {
			o.arrived++
			continue
		}
		var h header
		if p.Arena == nil {
			q := c.announced(p.Rank, o)
			if q == nil {
				return Blocked
			}
			if q.set != v.digest {
				o.Err = fmt.Errorf("operation %d: set: rank %d has another set of members for version %d than rank %d", o.Seq, p.Slot, v.Epoch, c.cfg.Slots[c.cfg.Rank])
				return Mismatch
			}
			if h = q.h; h.digest == o.h.digest && q.reading {
				return Blocked
			}
			o.parts[p.Rank] = q
		} else {
			a, err := c.bind(p)
			if err != nil {
				o.Err = err
				return Mismatch
			}
			if a == nil {
				return Blocked
			}
			s := c.slot(a, o)
			w := s.pub.Load()
			if w>>stampShift != stamp {
				return Blocked
			}
			if le.Uint64(s.call[8:]) == o.h.digest && w&sealedBit != 0 {
				o.arrived++
				o.holds = o.holds || o.Kind == Exchange && s.call[pullsAt] != 0
				continue
			}
			h.get(s.call)
			if host.Recheck(s.pub)>>stampShift != stamp {
				return Blocked
			}
			if h.digest == o.h.digest && w&sealedBit == 0 {
				return Blocked
			}
		}
		if h.digest != o.h.digest {
			o.Err = fmt.Errorf("operation %d: %s", o.Seq, o.h.differs(&h, c.cfg.Slots[c.cfg.Rank], p.Slot))
			return Mismatch
		}
		o.arrived++
	}
	return Blocked
}
