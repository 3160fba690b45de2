package sim

import (
	"context"
	"slices"
	"time"

	"github.com/serry-project/serry/cmd/serry/internal/history"
	"github.com/serry-project/serry/internal/compute/gpu/kernels"
	"github.com/serry-project/serry/internal/lanes"
	"github.com/serry-project/serry/pg"
)

// hasLanes reports whether the ranks queue steps on GPUs between their operations, as they do in a third of the
// worlds that can. It draws from the seed alone, so that the other worlds do not depend on it.
func (w *World) hasLanes() bool {
	oneHost := len(w.hosts) == 1 && !w.onlyTCP && w.capacity <= kernels.LaneRanks
	return oneHost && w.experts == nil && mix(w.Seed^0x1a9e)%3 == 0
}

// laneID names a lane in a session, and laneOp one of its operations.
type (
	laneID struct{ tag, lane uint64 }
	laneOp struct {
		laneID
		op uint64
	}
)

// seal is a lane's word in GPU memory, which its peers may close.
type seal struct {
	last             uint64
	closed, summoned bool
}

// half is a queued dispatch or combine.
type half struct {
	page *kernels.Page
	lane uint64
}

// laneGPU implements lanes.GPU, and runs the seals and gates of lane_seal.cuh on the production code's pages. It is no
// thread of its process, so it runs on while that is stopped. It moves no rows; the model for spin covers those.
type laneGPU struct {
	p     *proc
	link  *lanes.Link
	tag   uint64
	queue []half
	out   bool

	seals   map[laneID]*seal
	decided map[laneOp]uint64 // the contributors
	order   []laneOp          // of the decisions
}

// Card implements lanes.GPU.
func (g *laneGPU) Card() lanes.Card {
	c := lanes.Card{Tag: g.tag, Rank: uint32(g.p.slot), Ranks: kernels.LaneRanks}
	le.PutUint64(c.ID[:], uint64(g.p.pid))
	return c
}

// Map implements lanes.GPU. The address of an outbox is its process.
func (g *laneGPU) Map(c lanes.Card) ([lanes.Count]uint64, error) {
	return [lanes.Count]uint64{le.Uint64(c.ID[:]), le.Uint64(c.ID[:])}, nil
}

// NewPages implements lanes.GPU.
func (g *laneGPU) NewPages(_ *lanes.Session, tag uint64) (*lanes.Pages, error) {
	g.tag = tag
	return new(lanes.Pages), nil
}

// Pause implements lanes.GPU. The program asks for the session of each pass itself.
func (g *laneGPU) Pause(*lanes.Session) (int, error) {
	g.drain()
	return 0, nil
}

// drain waits for the queue. g may be nil.
func (g *laneGPU) drain() {
	for g != nil && len(g.queue) > 0 {
		g.p.Await(context.Background(), 2*time.Millisecond)
	}
}

// openLanes returns false if the process is no longer a member.
func (p *proc) openLanes(ctx context.Context, found bool) bool {
	isPrivate := func(g *pg.Group) bool { return g.Options().SlotBytes > arenaBytes }
	if !p.w.hasLanes() || !found && !slices.ContainsFunc(p.seat.World.Groups(), isPrivate) {
		return true
	}
	g := &laneGPU{p: p, seals: map[laneID]*seal{}, decided: map[laneOp]uint64{}}
	var err error
	if g.link, err = lanes.NewLink(ctx, p.seat.World.Group, g, 1<<p.w.capacity-1); err == nil {
		g.link.DrainAtBoundaries()
		p.gpu = g
	}
	return p.survives(err)
}

// survives ends the process if err says that it is no longer a member.
func (p *proc) survives(err error) bool {
	if err == nil || outcome(err) == history.Failed {
		return true
	}
	p.ends(err)
	return false
}

// queuePasses queues up to three passes of two overlapping steps, and does not wait for them.
func (p *proc) queuePasses(ctx context.Context) bool {
	g := p.gpu
	if g == nil {
		return true
	}
	s, err := g.link.Session(ctx)
	if err != nil {
		return p.survives(err)
	}
	idle := len(g.queue) == 0
	for i := range mix(p.w.Seed+p.call()) % 4 * 2 * lanes.Count {
		g.queue = append(g.queue, half{&s.Pages[i%lanes.Count], i % lanes.Count})
	}
	if idle {
		g.next()
	}
	return true
}

// after continues with f within d, or now and then much later.
func (g *laneGPU) after(d time.Duration, f func()) {
	if g.p.w.chance(0.01) {
		d += 10 * time.Millisecond
	}
	g.p.w.after(g.p.w.between(0, d), func() {
		if !g.p.dead {
			f()
		}
	})
}

func (g *laneGPU) seal(id laneID) *seal {
	if g.seals[id] == nil {
		g.seals[id] = new(seal)
	}
	return g.seals[id]
}

// next seals the first half in the queue.
func (g *laneGPU) next() {
	if g.out || len(g.queue) == 0 {
		g.queue = nil
		return
	}
	g.after(200*time.Microsecond, func() {
		h := g.queue[0]
		id := laneID{h.page.Tag, h.lane}
		own := g.seal(id)
		if own.closed {
			g.goOut(id)
			return
		}
		own.last++
		if own.last == 1 || own.summoned {
			h.page.Arrived.Store(own.last)
			own.summoned = h.page.Watched.Load() != 0
		}
		g.gate(h.page, laneOp{id, own.last}, h.page.Set.Load(), g.p.w.now)
	})
}

func (g *laneGPU) goOut(id laneID) {
	g.out, g.seal(id).closed = true, true
	g.next()
}

// gate takes one turn of the leader's loop. set has the ranks that it has not dropped. Only a long wait uses the page.
func (g *laneGPU) gate(page *kernels.Page, at laneOp, set uint64, since time.Duration) {
	w, long := g.p.w, g.p.w.now-since > time.Millisecond
	var lost, awaited uint64
	if long {
		lost = page.Lost.Load()
		page.Arrived.Store(at.op)
	}
	over := lost>>g.p.slot&1 != 0 || long && g.seal(at.laneID).closed
	for r := range kernels.LaneRanks {
		if set>>r&1 == 0 {
			continue
		}
		peer := w.procs[page.Outbox[r]].gpu.seal(at.laneID)
		closes := lost>>r&1 != 0 && !over
		peer.closed = peer.closed || closes
		switch {
		case peer.last >= at.op:
		case closes:
			set &^= 1 << r
		default:
			awaited, peer.summoned = awaited|1<<r, peer.summoned || long
		}
	}
	switch {
	case awaited == 0:
		page.Waiting.Store(0)
		page.Set.Store(set)
		g.decided[at], g.order, g.queue = set, append(g.order, at), g.queue[1:]
		g.next()
	case over:
		page.Waiting.Store(0)
		g.goOut(at.laneID)
	default:
		if long {
			page.WaitLimit.Store(page.Timeout.Load())
			page.Waiting.Store(at.op<<kernels.LaneRanks | awaited)
		}
		g.after(min(50*time.Microsecond+w.now-since, 20*time.Millisecond), func() { g.gate(page, at, set, since) })
	}
}

// checkLanes checks that the ranks that have finished their program agree on each operation.
func (w *World) checkLanes() {
	agreed := map[laneOp]uint64{}
	for _, p := range w.procs {
		if p.gpu == nil || !p.over {
			continue
		}
		if p.gpu.out {
			w.violate("P5", "a lane of %v has gone out", p)
		}
		for _, at := range p.gpu.order {
			set := p.gpu.decided[at]
			if other, ok := agreed[at]; ok && other != set {
				w.violate("P1", "%v has the ranks %b in %+v, but another survivor has %b", p, set, at, other)
			}
			agreed[at] = set
		}
	}
	w.Coverage.LaneOperations = len(agreed)
}
