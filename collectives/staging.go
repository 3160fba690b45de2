package collectives

import (
	"fmt"

	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/lockstep"
)

// stagingPath runs the one-shot and two-shot algorithms. Within a host, contributions pass through the staging buffers: publish.go fills
// this rank's, and pull.go reads the peers'. A remote member gets its whole part at once (remote.go). It is owned by the driver.
type stagingPath struct {
	*common
	blocks Blocks
	srcs   [][]byte // scratch: the contribution of each rank
	cuts   [][]byte // scratch: slices of srcs, for a buffer in several pieces
	poison stagingPoison

	claims []lockstep.Claim // scratch: the claim of each member
}

// stagingOp is the state of one attempt on the stagingPath.
type stagingOp struct {
	single   bool // this rank's contribution is published in one piece
	inRounds bool // some contribution is chunked, so all are consumed in rounds
	twoShot  bool // it uses the two-shot algorithm
	direct   bool // peers read the input directly from the Heap
	viaUndo  bool // they read it from the undo log, which is filled chunk by chunk
	sealed   bool // the staging buffer is sealed; used only with twoShot or direct, which seal later than their last chunk
	balanced bool // the part sizes of an AllToAll match on all ranks
	left     bool // the attempt has ended; set only in the build with fault points
	consumed int  // rounds consumed so far
	rounds   int  // the number of rounds; it is known once all ranks have arrived with their lengths
	spread   int  // in a parted operation, the number of chunks of each contribution
	column   int  // in a parted operation, the offset of this rank's column in the chunk of a higher rank
	sentTo   int  // the number of remote members that were sent their part

	summary       rankSet // the payload of an exchange's summary, which begins with its set; nil if there is none
	summariesSent int     // the number of hosts that need no more summary

	review func([]lockstep.Claim) (bool, error) // see Blocks.Claim; nil once it has run
	veto   error                                // its error
}

// admit rejects an operation for which the staging buffers are too small.
func (sp *stagingPath) admit(o *Op, v *Version) error {
	if o.Kind < Exchange && o.length(sp.cfg.Rank) <= sp.cfg.Shape.eager() {
		return nil
	}
	return sp.fits(o, v)
}

// fits is the slow path of admit. It also allocates a block for an exchange that exceeds its staging buffer.
func (sp *stagingPath) fits(o *Op, v *Version) error {
	capacity, n := sp.cfg.Shape.SlotBytes, 0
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
		if most := max(capacity, sp.cfg.MaxExchange); n > most {
			return bad("%d bytes to send, the group's slots hold %d", n, most)
		}
		return sp.spill(o, n)
	case !o.Kind.parted() && o.Kind != AllToAll:
		n = sp.chunksOf(o.Kind, o.length(sp.cfg.Rank))
	default:
		n = sp.roundsOf(o, v)
		if n == 0 {
			return bad("the group's slots of %d bytes are too small for parts of %d ranks", capacity, sp.size)
		}
	}
	if n > maxChunks {
		return bad("%d bytes are %d chunks of the group's slots of %d bytes, at most %d are possible", o.length(sp.cfg.Rank), n, capacity, maxChunks)
	}
	return nil
}

// eager returns the size up to which a contribution is published in one piece, and read after the decision. An exchange is always published
// in one piece, in a separate block if it is too large for the staging buffer.
func (sp *stagingPath) eager(k Kind) int {
	if k == Exchange {
		return maxPart
	}
	return sp.cfg.Shape.eager()
}

func (sp *stagingPath) chunksOf(k Kind, n int) int {
	if n <= sp.eager(k) {
		return 1
	}
	chunk := sp.cfg.Shape.chunk()
	return (n + chunk - 1) / chunk
}

func (sp *stagingPath) enter(o *Op) {
	v := o.Ver
	o.remote.used = len(v.remotes) > 0
	sp.copier.bindBuffers(o)
	switch {
	case o.Kind.parted():
		sp.enterParts(o)
		return
	case o.Kind == AllToAll:
		sp.enterAllToAll(o)
		return
	}
	n := int(o.h.length)
	o.single, o.chunks = n <= sp.eager(o.Kind), sp.chunksOf(o.Kind, n)
	if o.Kind == AllGather && o.Call.out > sp.cfg.Shape.eager() && !o.gathersInPlace(sp.cfg.Rank) {
		// The input may overlap another rank's part of the output.
		sp.copier.stage(o)
	}
}

// beginAllReduce chooses between one shot and two, and protects an input that overlaps the output. The staging buffer must be free.
func (sp *stagingPath) beginAllReduce(o *Op) {
	v := o.Ver
	if sp.inTwoShots(o) {
		sp.enterTwoShots(o)
	}
	switch {
	case o.single:
	case !o.in.same(0, &o.out, 0, o.Call.in):
		sp.copier.stage(o)
	case o.twoShot && o.Keep:
		sp.copier.beginUndo(o)
		o.viaUndo = o.copiedHeap != nil
	case len(v.locals) > 0 && (o.Keep || len(v.remotes) > 0): // the output would overwrite the input while a restart or a link may still need it
		sp.copier.stage(o)
	}
}

func (sp *stagingPath) advance(o *Op, head, belowCut bool) (_ Status, ready bool) {
	moved := !o.Sent() && sp.publish(o, head)
	if !head {
		return blockedOr(moved), false
	}
	if (len(o.Ver.remotes) > 0 || o.remote.pulls) && sp.receiveParts(o) {
		moved = true
	}
	if sp.arrive(o) == Mismatch {
		return Mismatch, false
	}
	if o.remote.prepare != nil {
		if err := sp.reader.failure; err != nil {
			return gpuFailed(o, err), false
		}
		prepared, err := sp.prepareRows(o)
		if err != nil {
			return sp.mismatch(o, err), false
		}
		return blockedOr(moved || prepared), false
	}
	o.inRounds = !sp.allSingle(o)
	if o.inRounds {
		m, err := sp.consume(o)
		if err != nil {
			return sp.mismatch(o, err), false
		}
		moved = moved || m
	}
	if o.arrived < sp.size || o.published < o.chunks || (o.twoShot || o.direct) && !o.sealed {
		if belowCut {
			sp.forwarder.ask(o)
		}
		return blockedOr(o.Kind == Broadcast && sp.readAhead(o) || moved), false
	}
	if !o.balanced && o.Kind == AllToAll {
		ok, err := sp.balance(o)
		if err != nil {
			return sp.mismatch(o, err), false
		}
		if !ok {
			return blockedOr(moved), false // the sizes of two other ranks differ, and those ranks report the mismatch
		}
		o.balanced = true
	}
	if o.Kind == Exchange {
		if st := sp.reviewClaims(o); st != Done {
			return st, false
		}
	}
	if o.Kind == Exchange && o.remote.used && !o.remote.fetched {
		if err := sp.fetch(o); err != nil {
			return sp.mismatch(o, err), false
		}
		sp.receiveParts(o)
		moved = true
	}
	if len(o.remote.reads) > 0 || len(o.remote.in) > 0 || !o.Sent() {
		if err := sp.reader.failure; err != nil {
			return gpuFailed(o, err), false
		}
		return blockedOr(moved), false
	}
	if o.remote.pulls && len(o.Ver.remotes) > 0 {
		if fetched, done := sp.fetchAgain(o); !done {
			return blockedOr(moved || fetched), false
		}
	}
	// In the completion hop a rank announces that it holds all data, so it must finish its rounds first. Without a hop, the last rounds may
	// follow the decision.
	return blockedOr(moved), !o.inRounds || o.consumed >= o.rounds || belowCut || !sp.hasHop(o)
}

func (sp *stagingPath) awaitHop(o *Op, st Status) Status {
	if err := sp.blocks.gpus.offerFailure(); err != nil {
		return gpuFailed(o, err)
	}
	return st
}

func (sp *stagingPath) complete(o *Op, st Status) Status {
	if o.pulled {
		return Done
	}
	if o.inRounds {
		if o.consumed < o.rounds {
			return st
		}
	} else if err := sp.pull(o); err != nil {
		return sp.mismatch(o, err)
	}
	faultpoint.Hit(faultpoint.PullAfter)
	if !sp.stampsValid(o) {
		return Blocked // a peer has reused its staging buffer: this rank has been evicted, or is about to learn of a new version
	}
	o.pulled = true
	return Done
}

func (sp *stagingPath) leave(o *Op, completed bool) {
	if o.Provisional && sp.own.done.Load() >= o.Seq { // the combine has completed, so all peers have read the dispatch
		o.remote.exports.releaseHeld(false)
	}
	if o.remote.used {
		sp.endStreams(o)
	}
	o.remote.end(completed)
	if faultpoint.Enabled && !o.left {
		o.left = true
		sp.poison.giveBack(sp.common, o)
	}
}
