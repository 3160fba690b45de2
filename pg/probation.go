package pg

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/serry-project/serry/collectives"
	"github.com/serry-project/serry/fault"
	"github.com/serry-project/serry/internal/base/lockstep"
	"github.com/serry-project/serry/internal/base/waitfor"
	"github.com/serry-project/serry/pg/internal/p2p"
)

// A joiner's probation ends after this many steps or operations, whichever comes first. A step is a Boundary that
// follows a completed operation. The first may consist of opening calls that happened to match.
const (
	probationSteps      = 2
	probationOperations = 1024
)

// probation counts down the calls during which a joiner's mismatch or deadlock evicts only the joiner. Only the
// joiner counts, and the other members ask it, so they cannot disagree about the end. Any goroutine may use it.
type probation struct {
	admitted atomic.Uint64 // the epoch of the admission; 0: this process is a founder, or its probation is over

	operations, steps atomic.Int32
	worked            atomic.Bool // an operation has completed since the last Boundary
}

func (p *probation) isOn() bool { return p.admitted.Load() != 0 }

// countOperation records that a collective operation, a send or a receive has succeeded.
func (p *probation) countOperation() {
	if !p.isOn() {
		return
	}
	p.worked.Store(true)
	n := p.operations.Add(1)
	if n >= probationOperations {
		p.admitted.Store(0)
	}
}

// countBoundary records that the program has entered a Boundary.
func (p *probation) countBoundary() {
	if !p.isOn() || !p.worked.Load() {
		return
	}
	p.worked.Store(false)
	n := p.steps.Add(1)
	if n >= probationSteps {
		p.admitted.Store(0)
	}
}

// skipOpeningCalls ends the error of a joiner that has failed its probation. C and Python pass on Go's text.
const skipOpeningCalls = "A replacement continues at the Boundary where the others are, so it must skip the calls " +
	"that they made at their start: test World.Joined().Replacement in Go, serry_joined.replacement in C, " +
	"or serry.joined().replacement in Python"

// runEveryLayer ends the error of a rank that was out of step.
const runEveryLayer = "All ranks must run the same steps, with the same layer numbers: " +
	"after an error, run the remaining layers without tokens"

// explainEviction returns the reason of a view change for the error of a rank that it has evicted. If joiners have
// failed their probation, it keeps only this rank's part, so that the advice still fits into C's error.
func explainEviction(rank int, why string) string {
	parts := strings.Split(why, "; ")
	own := slices.IndexFunc(parts, func(s string) bool { return strings.HasPrefix(s, fmt.Sprintf("rank %d ", rank)) })
	if part := parts[max(own, 0)]; strings.Contains(part, waitfor.FailedProbation) { // a reason lists only eight ranks
		return part + ". " + skipOpeningCalls
	} else if own >= 0 && strings.Contains(part, waitfor.OutOfStep) {
		return part + ". " + runEveryLayer
	}
	return why
}

// Caller describes the program's calls, for the answer x to a question about an operation. The agent calls it.
func (h worldHost) Caller(about fault.AskWaiting, x *fault.Waiting) fault.Caller {
	c := fault.Caller{Admitted: h.proc.probation.admitted.Load(), Threads: h.proc.waits.threads.Load()}
	if x.Held && !h.boundaries.inAdmit.Load() && h.gate.boundary() == h.boundaries.count() {
		c.Boundary = h.boundaries.count()
	}
	if !about.Without.Empty() {
		// A deadlock fails only the creation of a group, and programs recover from that.
		creates := about.Without.Has(h.proc.rank) && h.gate.isBlocked()
		c.Needs = creates || h.needed(about.Without)
	}
	for _, g := range h.Groups() {
		c.Frames += g.messages.box.Frames()
		if g.id == about.Group && !waitfor.IsMessage(about.Seq) {
			c.Call, c.Digest, c.Place = g.called(about.Seq)
		}
		if g.id == x.Group {
			g.describeWait(x.Seq, &c)
		}
	}
	return c
}

// called names this rank's call for an operation of the group, and returns its digest and its place in the program.
func (g *Group) called(seq uint64) (call string, digest, place uint64) {
	call, digest = g.comm.Called(waitfor.Halved(seq))
	if purpose := g.forEP.purpose.Load(); purpose != nil && call != "" {
		call = "a " + *purpose
	}
	claim := g.comm.Blocks().Claimed(waitfor.Halved(seq))
	if claim.Layer != 0 || claim.Trusts {
		call += " of " + claim.Where()
	}
	return call, digest, claim.Place(claim.Trusts)
}

// describeWait fills in the fields of c that concern the call in which the program waits.
func (g *Group) describeWait(seq uint64, c *fault.Caller) {
	if !waitfor.IsMessage(seq) {
		c.WaitCall, c.WaitDigest, _ = g.called(seq)
		if g.forEP.needs.Load() != nil {
			c.Step = g.comm.Current().Active
		}
		return
	}
	var rank int
	c.WaitCall, rank, c.Ending = g.messages.box.Describe(seq)
	if rank == p2p.Anybody {
		c.AnyOf = g.comm.Current().Active
		c.AnyOf.Del(g.proc.rank)
	}
}

// mismatchReport identifies the view and the version in which a pipeline has reported a mismatch.
type mismatchReport struct{ view, version uint64 }

// reportMismatch tells the membership protocol that the ranks' calls differ, once in each view. It then evicts
// ranks or fails the group.
func (p *pipeline) reportMismatch(o *collectives.Op) {
	report := mismatchReport{p.views.epoch(), o.Ver.Epoch}
	if p.mismatch == report {
		return
	}
	p.mismatch = report
	version, seq, peer := o.Ver, o.Seq, p.comm.DiffersFrom(o)
	e := fault.Mismatched{
		Group: p.id, Seq: waitfor.Half(seq, o.Phase), Reason: mismatchReason + o.Err.Error(),
		Timeout: p.comm.LongestDeadline(o),
	}
	events := blame(e, p.comm.Members(version), peer, o.Err)
	p.proc.agent.Do(func() {
		switch next := version.Next(); {
		case p.proc.overErr() != nil:
		case next == nil:
			for _, e := range events {
				p.proc.agent.Step(e)
			}
		case !next.Retracts(seq): // the operation is decided, so no eviction can undo it
			p.proc.agent.Step(e)
		}
	})
}

// blame returns a copy of e for each member that err wants evicted, or else one for the peer whose call differs.
func blame(e fault.Mismatched, members []collectives.Member, peer int, err error) (events []fault.Mismatched) {
	reasons := map[int]string{peer: e.Reason}
	if eviction, ok := errors.AsType[*lockstep.Eviction](err); ok {
		reasons, e.Cause = eviction.Why, fault.CauseOutOfStep
		if eviction.Probation {
			e.Cause = fault.CauseProbation
		}
	}
	for _, m := range members {
		if reason, ok := reasons[m.Slot]; ok {
			e.Peer, e.Reason = fault.ID{Slot: m.Slot, Inc: m.Inc}, reason
			events = append(events, e)
		}
	}
	return events
}

// reportMessage has a joiner evicted for a message that does not fit its receive.
func (g *groupCore) reportMessage(rank int, inc uint32, why string) {
	sender := fault.ID{Slot: g.worldRanks[rank], Inc: inc}
	g.proc.agent.Post(fault.Mismatched{Group: g.id, Seq: waitfor.Message(0, 0, false), Peer: sender, Reason: why})
}
