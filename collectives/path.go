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

// path is one method of moving an operation's data. Comm.Step calls the path before and after it decides the operation; the decision itself
// works the same for all paths. Only the driver calls these methods, and none of them waits for a peer.
type path interface {
	// enter prepares one attempt at an operation, whose version and plan must be set. It publishes nothing.
	enter(o *Op)
	// advance moves data. It is called only once the operation's staging buffer is free. An operation that is not the head only publishes
	// its contribution. belowCut tells that the operation is at or below a cut, so its outcome is fixed already. The result ready tells
	// that the operation may be decided now; st is then Blocked or Progress.
	advance(o *Op, head, belowCut bool) (st Status, ready bool)
	// awaitHop is called after advance while the completion hop is not over, and returns the status of the step. st is the status from
	// advance.
	awaitHop(o *Op, st Status) Status
	// complete is called after the decision. It returns Done once the result is in the output and the stamps have been checked.
	complete(o *Op, st Status) Status
	// leave ends the attempt. Afterwards no peer and no device can access the caller's buffers. It may be called again, with completed set
	// to false.
	leave(o *Op, completed bool)
}

// paths holds the paths of a group, and chooses among them from inputs that are equal on all members. It is owned by the driver.
type paths struct {
	*common
	staging    stagingPath
	singleCopy singleCopyPath
	schedule   schedulePath
	gpu        gpuPath

	lastSum chosen // caches the last plan for an all_reduce on one host, since most have the same size as the one before
}

// chosen is the plan for an all_reduce of some size in a version.
type chosen struct {
	epoch, bytes uint64
	plan         plan.ID // plan.Auto means that no plan is cached
}

func (ps *paths) init(c *common) {
	ps.common = c
	ps.staging = stagingPath{common: c, srcs: make([][]byte, c.size)}
	ps.staging.blocks = Blocks{Pool: blocks.NewPool(space{c.cfg.Arena}, readers{c}), c: &ps.staging, gpus: &ps.gpu.gpus}
	if c.cfg.Arena.Registered != nil && c.cfg.Arena.Uncapped { // in an arena with a size limit, scratch memory would take the room that new groups need
		c.scratch = ps.staging.blocks.Pool
	}
	ps.singleCopy = singleCopyPath{common: c, fallback: &ps.staging}
	ps.schedule.common = c
	ps.gpu.schedulePath = &ps.schedule
	ps.gpu.backend.gpus = &ps.gpu.gpus
}

// admit finds out whether the buffers of a new operation are host or GPU memory. It refuses an operation that no path can run.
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
	case len(o.Ver.remotes) > 0:
		o.h.whole = ps.sendsWhole(o)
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
				ms = append(ms, plan.Member{Rank: p.Rank, Host: p.Host, Cores: p.Cores, Costs: p.Costs, RDMA: p.RDMA, Addresses: p.Addresses})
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
		o.plan = plan.Bruck // without its root the operation moves no data, and runs as a barrier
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
