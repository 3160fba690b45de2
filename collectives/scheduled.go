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

// Between hosts, every algorithm other than one-shot is a plan.Schedule, which runs (run.go) once the operation is the head. This file
// maintains the guarantees around the schedule:
//
//   - It writes its output before the decision, so restarting an in-place operation needs a copy of the input.
//   - A small result that is the same on all ranks is retained, and forwarded to a survivor that lacks it. After any other result
//     the completion hop follows. Either way all survivors can complete what one of them has returned from.
//   - A rank receives from few others, so ranks whose calls differ may never exchange a message. A rank that makes no progress for
//     a while (announceDelay) therefore sends its call to all. That reveals a mismatch, and which ranks have not arrived.

const (
	announceAfter = 20 * time.Millisecond // at least
	// resultPhase is the phase under which the inbox stores a retained result. It is stored like a contribution of rank 0.
	resultPhase = 2
)

// schedulePath is the path of an operation that follows a schedule. It is owned by the driver.
type schedulePath struct {
	*common
	run run
}

// scheduleOp is the state of one attempt on the schedulePath.
type scheduleOp struct {
	backend   backend
	running   bool          // schedulePath.run is executing this operation
	stuck     time.Duration // when the operation stopped making progress, or 0 while it does
	announced slots.Set     // ranks that were sent the call
}

// rootless reports whether the operation's root is missing from its version, so that no data moves.
func (o *Op) rootless() bool { return o.Kind.rooted() && o.Ver.peers[o.Root] == nil }

// DefaultRetain is the recommended value of Config.Retain.
const DefaultRetain = 64 << 10

// Request returns the planner's input for an operation of this kind and size. widen is plan.Request.Widen, and retain is Config.Retain.
func (k Kind) Request(bytes, widen, retain int) plan.Request {
	if !k.reduces() {
		widen = 1
	}
	return plan.Request{Op: ops.Op(k), Bytes: bytes, Widen: widen, Retained: bytes <= retain}
}

func (k Kind) retained(bytes, retain int) bool { return k.sameResultOnAll() && bytes <= retain }

// Plan returns the algorithm of a completed operation, and whether it may have changed the order of summation.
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

func (sc *schedulePath) advance(o *Op, head, belowCut bool) (_ Status, ready bool) {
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
	m, err := r.advance() // first the operation's steps, and then those of the completion hop
	if err != nil {
		return sc.mismatch(o, err), false
	}
	moved = moved || m
	if !o.pulled {
		if err := r.backend.failure(r); err != nil {
			return gpuFailed(o, err), false
		}
		if !r.over() && !(belowCut && sc.retains(o) && sc.forwarded(o)) {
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
	if !belowCut && !r.over() {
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
		// every rank has reached this operation, so all have completed the earlier ones, even ranks that sent nothing to this one
		for _, p := range o.Ver.remotes {
			p.completed(o.Seq - 1)
		}
	}
}

// publishCall publishes this rank's arrival and its call in the staging buffer.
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

// localsArrived reports whether all local members have arrived with the same call.
func (sc *schedulePath) localsArrived(o *Op) bool {
	for _, p := range o.Ver.locals {
		if h, ok := sc.headerOf(o, p); !ok || h.digest != o.h.digest {
			return false
		}
	}
	return true
}

// waits returns the status of a step after which the operation still waits for peers. If it has made no progress for announceDelay, waits
// also sends the call to all members.
func (sc *schedulePath) waits(o *Op, moved bool) Status {
	if moved {
		o.schedule.stuck = 0
		return Progress
	}
	now := sc.mem.Now()
	if o.schedule.stuck == 0 {
		o.schedule.stuck = now
	}
	if delay := sc.announceDelay(o); now-o.schedule.stuck < delay {
		sc.waker.retryWithin(delay)
		return Blocked
	}
	sc.announce(o)
	return sc.arrive(o)
}

// announceDelay grows with the limits that the user has set. Otherwise every operation on a slow network would
// cost a frame for each pair of ranks.
func (sc *schedulePath) announceDelay(o *Op) time.Duration {
	return max(announceAfter, sc.patience(o)/50)
}

// announce sends the call, as an empty contribution, to the remote members that do not have it yet.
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

// forwarded copies a result that a survivor has forwarded into the output, and reports whether there was one. If not, it requests one.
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
