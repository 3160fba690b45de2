package collectives

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/device"
	"github.com/serry-project/serry/internal/faultpoint"
	"github.com/serry-project/serry/internal/ops"
	"github.com/serry-project/serry/internal/vec"
	"github.com/serry-project/serry/internal/wire"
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

// planner is that of a version, for host or GPU memory. It is the driver's.
func (c *Comm) planner(v *Version, onGPU bool) *plan.Planner {
	planner := &v.planner
	if onGPU {
		planner = &v.gpuPlanner
	}
	if *planner == nil {
		ms := make([]plan.Member, 0, v.N)
		for _, p := range v.peers {
			if p != nil {
				ms = append(ms, plan.Member{Rank: p.Rank, Host: p.Host, Cores: p.Cores, Costs: p.Costs})
			}
		}
		*planner = plan.New(ms, plan.Options{Force: c.cfg.Plan, AnyOrder: c.cfg.AnyOrder, SlotBytes: c.cfg.Shape.SlotBytes, GPU: onGPU})
	}
	return *planner
}

// rootless says that the root of the operation is not in its version, so that no data moves.
func (o *Op) rootless() bool { return o.Kind.rooted() && o.Ver.peers[o.Root] == nil }

// choose picks the algorithm, by what is equal on all members.
func (c *Comm) choose(o *Op) {
	o.plan, o.widen = plan.OneShot, 1
	if !o.gpu.on && (!o.Ver.hosts && o.Kind != AllReduce || o.Kind == Exchange || o.rootless()) {
		return
	}
	if o.planner = c.planner(o.Ver, o.gpu.on); o.rootless() {
		o.plan = plan.Bruck // a barrier takes its place
		return
	}
	if (o.Ver.hosts || o.gpu.on) && o.Kind.reduces() {
		o.widen = vec.PartialSize(o.DType, o.Reduce) / o.DType.Size()
	}
	r := o.Kind.Request(int(o.h.bytes), o.widen, c.cfg.Retain)
	r.Retained = r.Retained && !o.gpu.on
	var first bool
	if o.plan, first = o.planner.Choose(r); first && c.cfg.Log != nil && c.cfg.Log.Enabled(context.Background(), slog.LevelInfo) {
		c.cfg.Log.Info("plan", "group", fmt.Sprintf("%x", c.cfg.Group), "epoch", o.Ver.Epoch, "op", o.Kind, "bytes", r.Bytes, "plan", o.plan,
			"why", o.planner.Explain(r).Why)
	}
}

// DefaultRetain is a good Config.Retain.
const DefaultRetain = 64 << 10

// Request is what a plan is asked for. retain is Config.Retain.
func (k Kind) Request(bytes, widen, retain int) plan.Request {
	if !k.reduces() {
		widen = 1
	}
	return plan.Request{Op: ops.Op(k), Bytes: bytes, Widen: widen, Retained: k.retained(bytes, retain)}
}

func (k Kind) retained(bytes, retain int) bool { return k.allHoldTheSame() && bytes <= retain }

// Plan is the algorithm of an operation that is done, and whether that may have changed the order of summation.
func (o *Op) Plan() (id plan.ID, reordered bool) {
	switch {
	case o.two:
		return plan.TwoShot, false
	case o.plan.Scheduled():
		return o.plan, o.planner.Reorders(o.plan, ops.Op(o.Kind))
	}
	return plan.OneShot, false
}

// retains says that who completes the operation keeps what others may lack, instead of the completion hop. Not where what was read
// in a slot is passed on: the hop tells that the reader has looked at the slot's stamp again.
func (c *Comm) retains(o *Op) bool {
	return o.Kind.retained(int(o.h.bytes), c.cfg.Retain) && o.plan != plan.TwoLevel && !o.gpu.on
}

// stepScheduled is Step for such an operation. agreed: a cut has decided it.
func (c *Comm) stepScheduled(o *Op, head, agreed bool) Status {
	moved := o.published == 0
	if moved && o.gpu.on {
		if !head {
			return Blocked
		}
		if ready, err := c.inputReady(o); err != nil {
			return gpuFailed(o, err)
		} else if !ready {
			return Blocked
		}
	}
	if moved {
		c.show(o)
	}
	if !head {
		return blockedOr(moved)
	}
	r := &c.run
	if o.run == nil {
		if !c.matesCame(o) {
			return c.waits(o, moved)
		}
		if err := r.begin(c, o); err != nil {
			return c.misfit(o, err)
		}
		if o.gpu.exec != nil {
			if err := r.beginOnGPU(); err != nil {
				return gpuFailed(o, err)
			}
		}
		r.zeroAbsent()
	}
	m, err := r.advance() // the operation's steps, and after them those of the completion hop
	if err != nil {
		return c.misfit(o, err)
	}
	if r.exec != nil && !o.pulled && r.exec.Err() != nil {
		return gpuFailed(o, r.exec.Err())
	}
	moved = moved || m
	if !o.pulled {
		if !r.over() && !(agreed && c.retains(o) && c.forwarded(o)) {
			return c.waits(o, moved)
		}
		faultpoint.Hit(faultpoint.PullAfter)
		if !c.still(o) {
			return Blocked
		}
		if o.pulled = true; c.retains(o) {
			c.retain(o)
		} else if o.planner.Disseminates() {
			r.disseminate()
			return Progress
		}
	}
	if !agreed && !(r.over() && (o.planner.Disseminates() || c.heldByAll(o))) {
		return c.waits(o, moved)
	}
	if !c.decide(o) {
		return blockedOr(moved)
	}
	r.end()
	for _, p := range o.Ver.remotes { // it was the head of all, also of those who sent us nothing
		p.completed(o.Seq - 1)
	}
	c.finish(o)
	if o.rootless() && (o.Kind == Broadcast || o.Kind == Scatter) {
		o.Err = &ErrSourceLost{o.Kind, o.Root, o.Ver.Epoch}
		return Failed
	}
	return Done
}

// show says in the slot that this rank has arrived, and with which call.
func (c *Comm) show(o *Op) {
	faultpoint.Hit(faultpoint.PublishBefore)
	s := c.slot(c.own, o)
	reopen(s.pub)
	o.h.put(s.call)
	if o.plan == plan.TwoLevel {
		for _, w := range s.lanes {
			w.Store(0)
		}
	}
	faultpoint.Hit(faultpoint.SealBefore)
	s.pub.Store(stampOf(o.Ver.Epoch, o.Seq)<<stampShift | 1<<1 | sealedBit)
	faultpoint.Hit(faultpoint.SealAfter)
	o.published = o.chunks
	faultpoint.Hit(faultpoint.WakeBefore)
	c.nudge()
}

// matesCame says that all who share memory with this rank have arrived with the same call.
func (c *Comm) matesCame(o *Op) bool {
	for _, p := range o.Ver.locals {
		if h, ok := c.headOf(o, p); !ok || h.digest != o.h.digest {
			return false
		}
	}
	return true
}

// waits ends a step after which the operation needs more of others.
func (c *Comm) waits(o *Op, moved bool) Status {
	if moved {
		o.stuck = 0
		return Progress
	}
	now := c.mem.Now()
	if o.stuck == 0 {
		o.stuck = now
	}
	if now-o.stuck < announceAfter {
		c.again(announceAfter)
		return Blocked
	}
	c.announce(o)
	return c.arrive(o)
}

// announce sends the call, as a contribution without bytes, to those who do not have it yet.
func (c *Comm) announce(o *Op) {
	for _, p := range o.Ver.remotes {
		if o.announced.Has(p.Rank) {
			continue
		}
		f := c.frameOf(o, wire.KindData)
		f.Total, f.Payload = callBytes, c.frame(callBytes)
		o.h.put(f.Payload)
		if errors.Is(c.send(p, f), device.ErrFull) {
			c.again(announceAfter)
		} else {
			o.announced.Add(p.Rank)
		}
	}
}

// retain keeps the result until all have completed the operation.
func (c *Comm) retain(o *Op) {
	c.mu.Lock()
	defer c.mu.Unlock()
	p := c.spare.part()
	p.h, p.length, p.data = o.h, o.Call.out, c.spare.get(o.Call.out)
	o.out.read(p.data, 0)
	c.inbox[inKey{0, o.Ver.Epoch, o.Seq, resultPhase}] = p
}

// forwarded takes the result from one who has retained it, or asks for it.
func (c *Comm) forwarded(o *Op) bool {
	p := c.lookup(0, o.Ver.Epoch, o.Seq, resultPhase)
	if p == nil || len(p.data) != o.Call.out {
		if c.mayAsk(o) {
			c.need(o, 0, resultPhase)
		}
		return false
	}
	c.run.abandon()
	c.take(&o.out, 0, p.data)
	return true
}
