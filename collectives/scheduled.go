package collectives

import (
	"errors"
	"time"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/base/faultpoint"
	"github.com/serry-project/serry/internal/base/ops"
	"github.com/serry-project/serry/internal/base/slots"
	"github.com/serry-project/serry/internal/base/wire"
)

// An operation between hosts that does not go in one shot follows a plan.Schedule (run.go), once it is the head. This file keeps
// the promises around that:
//
//   - It writes its output before the decision, so in place a redo needs a copy of the input.
//   - A result that is small and the same for all is retained, and forwarded to whom a death has left without it. After any other
//     the completion hop follows. Either way all survivors can complete what one of them has returned from.
//   - A rank hears from few others, and ranks whose calls differ may never hear from each other. So one that has stood still for
//     a while announces its call to all: that finds a mismatch, and shows who has not arrived.

const (
	announceAfter = 20 * time.Millisecond
	// resultPhase, with rank 0, names a retained result among the contributions.
	resultPhase = 2
)

// schedulePath is the path of such an operation.
type schedulePath struct {
	*common
	run run
}

// scheduleOp is the state of one attempt at an operation on that path.
type scheduleOp struct {
	backend   backend
	running   bool          // schedulePath.run is this operation's
	stuck     time.Duration // since when it has not moved
	announced slots.Set     // ranks that were sent the call
}

// rootless says that the root of the operation is not in its version, so that no data moves.
func (o *Op) rootless() bool { return o.Kind.rooted() && o.Ver.peers[o.Root] == nil }

// DefaultRetain is a good Config.Retain.
const DefaultRetain = 64 << 10

// Request is what a plan is asked for. retain is Config.Retain.
func (k Kind) Request(bytes, widen, retain int) plan.Request {
	if !k.reduces() {
		widen = 1
	}
	return plan.Request{Op: ops.Op(k), Bytes: bytes, Widen: widen, Retained: k.retained(bytes, retain)}
}

func (k Kind) retained(bytes, retain int) bool { return k.sameResultOnAll() && bytes <= retain }

// Plan is the algorithm of an operation that is done, and whether that may have changed the order of summation.
func (o *Op) Plan() (id plan.ID, reordered bool) {
	switch {
	case o.twoShot:
		return plan.TwoShot, false
	case o.plan.Scheduled():
		return o.plan, o.planner.Reorders(o.plan, ops.Op(o.Kind))
	}
	return plan.OneShot, false
}

func (sc *schedulePath) enter(o *Op) {
	o.schedule, o.remote.used = scheduleOp{backend: hostBackend{}}, true
	sc.copier.bindBuffers(o)
	if o.Kind.parted() {
		sc.copier.bindOwnPart(o, true)
	}
}

func (sc *schedulePath) advance(o *Op, head, agreed bool) (_ Status, ready bool) {
	moved := o.published == 0
	if moved {
		sc.publishCall(o)
	}
	if !head {
		return blockedOr(moved), false
	}
	r := &sc.run
	if !o.schedule.running {
		if !sc.localsArrived(o) {
			return sc.waits(o, moved), false
		}
		if me := sc.cfg.Rank; o.Kind == AllToAll && o.InParts[me] != o.OutParts[me] {
			return sc.mismatch(o, sc.wrongLength(o, me, o.InParts[me], o.OutParts[me])), false
		}
		o.schedule.running = true
		if err := r.begin(sc.common, o); err != nil {
			return gpuFailed(o, err), false
		}
	}
	m, err := r.advance() // the operation's steps, and after them those of the completion hop
	if err != nil {
		return sc.mismatch(o, err), false
	}
	moved = moved || m
	if !o.pulled {
		if err := r.backend.failure(r); err != nil {
			return gpuFailed(o, err), false
		}
		if !r.over() && !(agreed && sc.retains(o) && sc.forwarded(o)) {
			return sc.waits(o, moved), false
		}
		faultpoint.Hit(faultpoint.PullAfter)
		if !sc.stampsValid(o) {
			return Blocked, false
		}
		o.pulled = true
		if sc.retains(o) {
			sc.inbox.retain(o)
		} else if o.planner.Disseminates() {
			r.disseminate()
			return Progress, false
		}
	}
	if !agreed && !r.over() {
		return sc.waits(o, moved), false
	}
	o.hopped = o.planner.Disseminates()
	return blockedOr(moved), true
}

func (sc *schedulePath) awaitHop(o *Op, st Status) Status { return sc.waits(o, st == Progress) }

func (sc *schedulePath) complete(*Op, Status) Status { return Done }

func (sc *schedulePath) leave(o *Op, completed bool) {
	if o.schedule.running {
		sc.run.end()
		o.schedule.running = false
	}
	o.remote.end(completed)
	if completed {
		for _, p := range o.Ver.remotes { // it was the head of all, also of those who sent us nothing
			p.completed(o.Seq - 1)
		}
	}
}

// show says in the slot that this rank has arrived, and with which call.
func (sc *schedulePath) publishCall(o *Op) {
	faultpoint.Hit(faultpoint.PublishBefore)
	s := sc.stagingOf(sc.own, o)
	invalidate(s.pub)
	o.h.put(s.call)
	if o.plan == plan.TwoLevel && !o.gpu.on {
		for _, w := range s.lanes {
			w.Store(0)
		}
	}
	faultpoint.Hit(faultpoint.SealBefore)
	s.pub.Store(stampOf(o.Ver.Epoch, o.Seq)<<stampShift | 1<<1 | sealedBit)
	faultpoint.Hit(faultpoint.SealAfter)
	o.published = o.chunks
	faultpoint.Hit(faultpoint.WakeBefore)
	sc.waker.wakeWaiters()
}

// matesCame says that all who share memory with this rank have arrived with the same call.
func (sc *schedulePath) localsArrived(o *Op) bool {
	for _, p := range o.Ver.locals {
		if h, ok := sc.headerOf(o, p); !ok || h.digest != o.h.digest {
			return false
		}
	}
	return true
}

// waits ends a step after which the operation needs more of others.
func (sc *schedulePath) waits(o *Op, moved bool) Status {
	if moved {
		o.schedule.stuck = 0
		return Progress
	}
	now := sc.mem.Now()
	if o.schedule.stuck == 0 {
		o.schedule.stuck = now
	}
	if now-o.schedule.stuck < announceAfter {
		sc.waker.retryWithin(announceAfter)
		return Blocked
	}
	sc.announce(o)
	return sc.arrive(o)
}

// announce sends the call, as a contribution without bytes, to those who do not have it yet.
func (sc *schedulePath) announce(o *Op) {
	for _, p := range o.Ver.remotes {
		if o.schedule.announced.Has(p.Rank) {
			continue
		}
		f := sc.outbox.frameOf(o, wire.KindData)
		f.Total, f.Payload = callBytes, sc.outbox.frame(callBytes)
		o.h.put(f.Payload)
		if errors.Is(sc.outbox.send(p, f), device.ErrFull) {
			sc.waker.retryWithin(announceAfter)
		} else {
			o.schedule.announced.Add(p.Rank)
		}
	}
}

// forwarded takes the result from one who has retained it, or asks for it.
func (sc *schedulePath) forwarded(o *Op) bool {
	p := sc.inbox.lookup(0, o.Ver.Epoch, o.Seq, resultPhase)
	if p == nil || len(p.data) != o.Call.out {
		if sc.forwarder.mayAsk(o) {
			sc.forwarder.need(o, 0, resultPhase)
		}
		return false
	}
	sc.run.abandon()
	sc.copier.copyToUser(&o.out, 0, p.data)
	return true
}
