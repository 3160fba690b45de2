package collectives

import (
	"context"
	"fmt"
	"log/slog"

	"github.com/serry-project/serry/collectives/plan"
	"github.com/serry-project/serry/internal/compute/blocks"
	"github.com/serry-project/serry/internal/compute/gpu"
	"github.com/serry-project/serry/internal/compute/vec"
)

// path is one method of moving an operation's data. Comm.Step calls it before and after the decision, which is the same for all paths. Only
// the driver calls its methods, and none waits for a peer.
type path interface {
	// enter prepares one attempt at an operation, which has its version and its plan. It publishes nothing.
	enter(o *Op)
	// advance moves data, once the operation's staging buffer is free. An operation that is not the head only publishes. belowCut means that
	// the operation is at or below a cut. ready means that it may be decided, and st is then Blocked or Progress.
	advance(o *Op, head, belowCut bool) (st Status, ready bool)
	// awaitHop ends a step in which the completion hop is not over. st is what advance has returned.
	awaitHop(o *Op, st Status) Status
	// complete follows the decision. It returns Done when the result is in place and validated.
	complete(o *Op, st Status) Status
	// leave ends the attempt: afterwards no peer and no device reaches the caller's buffers. It may be called again with false.
	leave(o *Op, completed bool)
}

// paths holds the paths of a group, and chooses among them from inputs that are equal on all members. It is owned by the driver.
type paths struct {
	*common
	staging    stagingPath
	singleCopy singleCopyPath
	schedule   schedulePath
	gpu        gpuPath

	lastSum chosen // caches the choice on one host, where most all_reduces have the size of the previous one
}

// chosen is the plan for an all_reduce of some size in a version.
type chosen struct {
	epoch, bytes uint64
	plan         plan.ID // Auto: none
}

func (ps *paths) init(c *common) {
	ps.common = c
	ps.staging = stagingPath{common: c, srcs: make([][]byte, c.size)}
	ps.staging.blocks = Blocks{Pool: blocks.NewPool(space{c.cfg.Arena}, readers{c}), c: &ps.staging, gpus: &ps.gpu.gpus}
	if c.cfg.Arena.Registered != nil && c.cfg.Arena.Uncapped { // under a cap, scratch memory would take the room of groups
		c.scratch = ps.staging.blocks.Pool
	}
	ps.singleCopy = singleCopyPath{common: c, fallback: &ps.staging}
	ps.schedule.common = c
	ps.gpu.schedulePath, ps.gpu.framed = &ps.schedule, c.cfg.Regions == nil
	ps.gpu.gpus.pools, ps.gpu.backend.gpus = &c.cfg.Arena.pools, &ps.gpu.gpus
}

// admit finds out in which memory the buffers of a new operation are, and refuses one that no path can run.
func (ps *paths) admit(o *Op, v *Version) error {
	if !o.Host && (o.GPU || gpu.Loaded()) {
		if err := ps.gpu.admit(o); err != nil || o.gpu.on {
			return err
		}
	}
	return ps.staging.admit(o, v)
}

// reserve allocates the memory that a new operation will need, so that a failure is reported before anything is published.
func (ps *paths) reserve(o *Op) error {
	if o.gpu.exec == nil {
		return nil
	}
	return ps.gpu.reserve(o)
}

// choose sets the plan of an operation in its version, and returns its path.
func (ps *paths) choose(o *Op) path {
	switch last := &ps.lastSum; {
	case o.Ver.multiHost || o.gpu.on:
		ps.choosePlan(o)
	case o.Kind != AllReduce:
		o.plan = plan.OneShot
	case last.epoch == o.Ver.Epoch && last.bytes == o.h.bytes && last.plan != plan.Auto:
		o.plan = last.plan
	default:
		ps.choosePlan(o)
		*last = chosen{o.Ver.Epoch, o.h.bytes, o.plan}
	}
	switch {
	case o.gpu.on:
		return &ps.gpu
	case o.plan.Scheduled():
		return &ps.schedule
	case o.copies() >= ps.cfg.Shape.minSingleCopyBytes():
		return &ps.singleCopy
	}
	return &ps.staging
}

// planner returns a version's planner for host or GPU memory, and creates it on first use. Only the driver may call it.
func (ps *paths) planner(v *Version, onGPU bool) *plan.Planner {
	planner := &v.planner
	if onGPU {
		planner = &v.gpuPlanner
	}
	if *planner == nil {
		ms := make([]plan.Member, 0, v.N)
		for _, p := range v.peers {
			if p != nil {
				ms = append(ms, plan.Member{Rank: p.Rank, Host: p.Host, Cores: p.Cores, Costs: p.Costs, RDMA: p.RDMA})
			}
		}
		*planner = plan.New(ms, plan.Options{Force: ps.cfg.Plan, AnyOrder: ps.cfg.AnyOrder, SlotBytes: ps.cfg.Shape.SlotBytes, GPU: onGPU})
	}
	return *planner
}

// choosePlan picks the algorithm from inputs that are equal on all members.
func (ps *paths) choosePlan(o *Op) {
	o.plan, o.widen = plan.OneShot, 1
	if !o.gpu.on && (o.Kind == Exchange || o.rootless()) {
		return
	}
	o.planner = ps.planner(o.Ver, o.gpu.on)
	if o.rootless() {
		o.plan = plan.Bruck // the operation runs as a barrier
		return
	}
	if (o.Ver.multiHost || o.gpu.on) && o.Kind.reduces() {
		o.widen = vec.PartialSize(o.DType, o.Reduce) / o.DType.Size()
	}
	r := o.Kind.Request(int(o.h.bytes), o.widen, ps.cfg.Retain)
	r.Retained = r.Retained && !o.gpu.on
	var first bool
	o.plan, first = o.planner.Choose(r)
	if first && ps.cfg.Log != nil && ps.cfg.Log.Enabled(context.Background(), slog.LevelInfo) {
		ps.cfg.Log.Info("plan", "group", fmt.Sprintf("%x", ps.cfg.Group), "epoch", o.Ver.Epoch, "op", o.Kind, "bytes", r.Bytes, "plan", o.plan,
			"why", o.planner.Explain(r).Why)
	}
}
