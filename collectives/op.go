package collectives

import (
	"fmt"
	"time"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/compute/blocks"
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
	Keep        bool // a redo may come: the input must survive (in place, it is saved)
	Ver         *Version
	Err         error

	h            header
	stagingIndex int   // its index
	offs         []int // of the parts for each rank in the input
	parts        []*part
	in, out      buffer
	staged       []byte // a copy of the input, or what it is times the factor
	copied       []byte // memory for that, to be used again
	copiedHeap   *Heap  // if it lies there
	own          buffer // parted operations: what this rank gives to itself, from ownAt on
	ownAt        int
	undo         undoLog

	spilled *blocks.Block // holds the parts of an exchange that is larger than its slot
	pool    *blocks.Pool  // which it goes back to

	path    path // of this attempt
	plan    plan.ID
	planner *plan.Planner // that chose it
	widen   int           // a partial sum is so many times as large as its elements
	agreement
	remote remote

	// The states of the paths.
	stagingOp
	lending  lending
	schedule scheduleOp
	gpu      gpuOp
}

// agreement is how far one attempt at an operation has come towards its decision, on any path.
type agreement struct {
	chunks    int // that this rank publishes
	published int
	arrived   int           // ranks
	holds     bool          // an exchange has a completion hop although all ranks share memory
	held      int           // remote members that have been told that we hold all, and one: the local ones
	hopped    bool          // the path has made the completion hop itself
	asked     time.Duration // when we last asked for what a lost member owed us
	asks      int           // how often
	pulled    bool          // the result is in place, and validated
	decided   bool
}

// reset makes the operation one of version v, of which nothing is published.
func (o *Op) reset(v *Version, rank int) {
	o.Ver, o.Err = v, nil
	o.agreement, o.stagingOp = agreement{chunks: 1, asks: o.asks}, stagingOp{}
	o.header(&o.h, rank, o.Phase, o.gpu.on)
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
		o.h.balance = o.balanceOf(rank, &v.Ranks)
	}
	if len(v.remotes) > 0 {
		if len(o.parts) != len(v.peers) {
			o.parts = make([]*part, len(v.peers))
		}
		clear(o.parts)
	}
}

// keeps says that the input of an AllGather is this rank's part of the output.
func (o *Op) gathersInPlace(rank int) bool {
	at := 0
	for _, n := range o.OutParts[:rank] {
		at += n
	}
	return o.in.same(0, &o.out, at, o.Call.in)
}

// End forgets the buffers of an operation that is over. Its reads are cancelled, and other hosts cannot read it any more; so with
// Config.Regions the first half of a pair must not end before the second.
func (o *Op) End() {
	if o.path != nil {
		o.path.leave(o, false)
		o.path = nil
	}
	if o.undo.bytes != nil {
		o.undo.reset()
	}
	if o.Kind.parted() || o.Ins != nil || o.Outs != nil || o.gpu.on {
		o.in, o.out, o.own = buffer{}, buffer{}, buffer{}
	}
	if o.gpu.on {
		o.gpu.end()
	}
	switch {
	case o.copiedHeap != nil:
		o.copiedHeap.Free(o.copied)
		o.copied, o.copiedHeap = nil, nil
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

func blockedOr(moved bool) Status {
	if moved {
		return Progress
	}
	return Blocked
}
