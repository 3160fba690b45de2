package collectives

import (
	"fmt"
	"time"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/compute/blocks"
)

// Status is the result of a Step.
type Status uint8

// After Moved, the caller restarts the operation in the next version, or fails it. After Mismatch, Failed and Broken, Op.Err has the
// reason.
const (
	Blocked  Status = iota // nothing to do until something changes
	Progress               // advanced, and may advance again at once
	Done                   // completed: the result is in place
	Moved                  // the operation lies above the cut of its version, or the group has failed
	Mismatch               // a peer made a different call: the caller must fail the group on all members, or evict one
	Failed                 // the operation fails on all members, because its only source was lost
	Broken                 // this rank's GPU has failed: the rank must leave, so that the others can go on
)

// ErrSourceLost reports that the root of a Broadcast or Scatter was lost before the survivors had its data.
type ErrSourceLost struct {
	Kind  Kind
	Rank  int
	Epoch uint64 // the epoch of the first version without the root
}

func (e *ErrSourceLost) Error() string {
	return fmt.Sprintf("serry: %v: the root (group rank %d) was lost, and no survivor has its data", e.Kind, e.Rank)
}

// Op is one running operation. The caller sets Call and passes the Op to Start, and may reuse it after End. It is owned by the driver.
type Op struct {
	Call
	Seq         uint64
	Phase       uint8
	Provisional bool // the first half of a pair, which is decided together with the second
	Keep        bool // the operation may be restarted, so an in-place input must be saved
	Ver         *Version
	Err         error

	h            header
	stagingIndex int   // the index of the operation's staging buffer, which is the same in each member's area
	offs         []int // offset in the input of the part for each rank
	parts        []*part
	in, out      buffer
	staged       []byte // a copy of the input, if one is needed; for PremulSum it is multiplied by the factor
	copied       []byte // scratch memory for staged or for the undo log, which the next operation may reuse
	copiedHeap   *Heap  // the Heap that copied came from, or nil
	own          buffer // in a parted operation, the buffer that holds this rank's part for itself, at offset ownAt
	ownAt        int
	undo         undoLog

	spilled *blocks.Block // holds the parts of an exchange that exceeds its staging buffer
	pool    *blocks.Pool  // the pool that spilled came from

	path    path // the path of the current attempt
	plan    plan.ID
	planner *plan.Planner // the planner that chose plan
	widen   int           // the size of a partial sum, as a multiple of the element size
	agreement
	remote remote

	// Each path keeps its state for the operation in one of these.
	stagingOp
	lending  lending
	schedule scheduleOp
	gpu      gpuOp
}

// agreement tracks how far one attempt is from being decided. All paths use it.
type agreement struct {
	chunks    int // the number of chunks that this rank must publish
	published int
	arrived   int           // the number of ranks that are known to have arrived
	holds     bool          // the exchange reads GPU memory or is disputed, so it has a completion hop although all ranks share memory
	partial   bool          // some member has not sent its whole input to all (whole.go)
	held      int           // 0 before the completion hop; then 1 + the number of remote members that need no more announcement from this rank
	speaks    bool          // this rank sends the announcement of its host, or its own if the version has no gateways
	heldBy    int           // the number of remote members that are known to have joined the hop
	askAt     time.Duration // when the remote members are next asked to send directly; 0 until the attempt is blocked
	askedAll  int           // how often they were
	hopped    bool          // the path has run the completion hop itself, as a schedule
	asked     time.Duration // when the data of a lost member was last requested
	asks      int           // how many times that data has been requested
	pulled    bool          // the result is in place, and validated
	served    bool          // Serve has done all that the peers need
	decided   bool
}

// reset prepares a new attempt in version v, with nothing published.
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
			o.h.length = uint64(at) // the length counts only the parts of active ranks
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

// gathersInPlace reports whether the input of an AllGather is this rank's part of the output.
func (o *Op) gathersInPlace(rank int) bool {
	at := 0
	for _, n := range o.OutParts[:rank] {
		at += n
	}
	return o.in.same(0, &o.out, at, o.Call.in)
}

// End releases the buffers of an operation. It cancels the operation's reads, and revokes the access of other hosts. With Config.Regions,
// peers may still read a dispatch until its combine has completed, so the caller must not End the dispatch earlier.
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

// Given returns the size in bytes of this rank's contribution.
func (o *Op) Given() int { return int(o.h.length) }

// Published reports whether this rank has arrived at the operation.
func (o *Op) Published() bool { return o.published > 0 }

// Sent reports whether this rank has published or sent its whole contribution.
func (o *Op) Sent() bool {
	return o.published == o.chunks && o.sentTo == len(o.Ver.remotes) && o.remote.unsent == 0
}

// Served reports whether the peers can complete an Exchange without another step of this rank.
func (o *Op) Served() bool {
	hasHop := !o.Provisional && (len(o.Ver.remotes) > 0 || o.holds)
	return o.served || !hasHop && o.Sent()
}

// Fetches reports whether an Exchange has callbacks that run between Fill and Take (see Blocks).
func (o *Op) Fetches() bool { return o.remote.fetch != nil }

// AllArrived reports whether a step has seen the calls of all members.
func (o *Op) AllArrived() bool { return o.arrived == len(o.Ver.peers) }

// Pulls reports whether an Exchange reads GPU memory, or has a completion hop because it is disputed.
func (o *Op) Pulls() bool { return o.holds }

// Brief reports whether the operation waits for frames or a GPU, and not for one-sided reads. Its caller may then poll the links between
// steps.
func (o *Op) Brief() bool { return o.Ver != nil && (len(o.Ver.remotes) > 0 || o.gpu.on) && !o.Bulk() }

func blockedOr(moved bool) Status {
	if moved {
		return Progress
	}
	return Blocked
}
